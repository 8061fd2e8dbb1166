//! Keeps the accumulator updates that were made while computing persisted partitions.
//!
//! A persisted partition survives even if the attempt that computed it fails, is overtaken by a
//! backup, or is rolled back. The task's next attempt reads the partition instead of computing it,
//! so it must inherit the updates, or they would be lost. A replica that another process can read
//! therefore carries them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use crate::data::RddId;
use crate::plan::accumulator::{Accumulators, TaskUpdates, capture_updates};
use crate::scheduler::StageId;
use crate::storage::block::{decode, encode};
use crate::storage::task::Halt;
use crate::sync::locked;

type TaskId = (StageId, usize);
type PartitionId = (RddId, usize);
/// A dataset's number, a partition, and its encoded updates.
type Exported = (u64, usize, Vec<u8>);

/// The updates of one job in this process.
#[derive(Clone, Default)]
pub(crate) struct PersistedUpdates(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The task that most recently computed each partition. `updates` lists the partition only
    /// under that task.
    owners: BTreeMap<PartitionId, TaskId>,
    updates: BTreeMap<TaskId, BTreeMap<PartitionId, TaskUpdates>>,
}

struct Attempt {
    job: PersistedUpdates,
    task: TaskId,
    computed: BTreeSet<PartitionId>,
    /// The updates of each computed partition. They are merged only when the attempt ends, so that
    /// a partition's updates do not include the updates of its persisted ancestors.
    updates: Vec<TaskUpdates>,
}

thread_local! {
    static CURRENT_ATTEMPT: RefCell<Option<Attempt>> = const { RefCell::new(None) };
}

impl PersistedUpdates {
    /// Runs an attempt, then adds the updates of the partitions that its task has persisted.
    pub(crate) fn run_attempt<R>(&self, task: TaskId, run: impl FnOnce() -> R) -> R {
        struct AttemptGuard(Option<Attempt>);

        impl Drop for AttemptGuard {
            fn drop(&mut self) {
                CURRENT_ATTEMPT.set(self.0.take());
            }
        }

        let _outer = AttemptGuard(CURRENT_ATTEMPT.replace(Some(Attempt {
            job: self.clone(),
            task,
            computed: BTreeSet::new(),
            updates: Vec::new(),
        })));
        let result = run();
        let mut attempt = CURRENT_ATTEMPT.take().expect("set above");
        for (partition, updates) in locked(&self.0).updates.get(&task).into_iter().flatten() {
            if !attempt.computed.contains(partition) {
                attempt.updates.push(updates.copy());
            }
        }
        attempt
            .updates
            .into_iter()
            .for_each(TaskUpdates::add_to_task);
        result
    }

    /// Encodes the updates of the partitions that `task` has persisted in this process.
    pub(crate) fn export(&self, task: TaskId) -> Vec<u8> {
        let state = locked(&self.0);
        let partitions = state.updates.get(&task).into_iter().flatten();
        let exported: Vec<Exported> = partitions
            .map(|((rdd, partition), updates)| (rdd.0, *partition, updates.encode()))
            .collect();
        encode(&[(task.0.0, task.1, exported)])
    }

    /// Takes over what another process has exported, if that was for `task`. Returns `None` if the
    /// bytes are damaged.
    pub(crate) fn import(&self, task: TaskId, bytes: &[u8], totals: &Accumulators) -> Option<()> {
        let (stage, index, exported): (usize, usize, Vec<Exported>) = decode(bytes).ok()?.pop()?;
        if (StageId(stage), index) != task {
            return Some(());
        }
        for (rdd, partition, updates) in exported {
            let partition = (RddId(rdd), partition);
            let updates = totals.decode(&updates).ok()?;
            let mut state = locked(&self.0);
            if *state.owners.entry(partition).or_insert(task) == task {
                let of_task = state.updates.entry(task).or_default();
                of_task.entry(partition).or_insert(updates);
            }
        }
        Some(())
    }

    pub(crate) fn clear(&self) {
        *locked(&self.0) = State::default();
    }
}

/// Computes a partition that is about to be persisted, and records its updates.
pub(crate) fn record_updates(
    partition: PartitionId,
    compute: &mut dyn FnMut() -> Result<(), Halt>,
) -> Result<(), Halt> {
    if CURRENT_ATTEMPT.with_borrow(Option::is_none) {
        return compute();
    }
    let (result, updates) = capture_updates(compute);
    result?;
    CURRENT_ATTEMPT.with_borrow_mut(|attempt| {
        let attempt = attempt.as_mut().expect("checked above");
        let mut state = locked(&attempt.job.0);
        if let Some(owner) = state.owners.remove(&partition) {
            state.updates.entry(owner).or_default().remove(&partition);
        }
        attempt.computed.insert(partition);
        if !updates.is_empty() {
            state.owners.insert(partition, attempt.task);
            let of_task = state.updates.entry(attempt.task).or_default();
            of_task.insert(partition, updates.copy());
            attempt.updates.push(updates);
        }
    });
    Ok(())
}
