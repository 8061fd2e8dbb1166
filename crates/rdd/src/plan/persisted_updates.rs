//! Keeps the accumulator updates that were made while computing persisted partitions.
//!
//! A persisted partition survives even if the attempt that computed it fails, is overtaken by a
//! backup, or is rolled back. The task's next attempt reads the partition instead of computing it,
//! so it must inherit the updates, or they would be lost. A replica that another process can read
//! therefore carries them, and those of its persisted ancestors, whichever tasks computed these.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};
use std::sync::{Arc, Mutex};

use crate::data::RddId;
use crate::plan::accumulator::{Accumulators, TaskUpdates, capture_updates};
use crate::scheduler::StageId;
use crate::storage::block::{decode, encode};
use crate::storage::task::Halt;
use crate::sync::locked;

type TaskId = (StageId, usize);
type PartitionId = (RddId, usize);
/// A partition, the task that computed it, and its encoded updates.
type Exported = ((u64, usize), (usize, usize), Vec<u8>);

/// The updates of one job in this process.
#[derive(Clone, Default)]
pub(crate) struct PersistedUpdates(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The task that most recently computed each partition. `updates` lists the partition only
    /// under that task.
    owners: BTreeMap<PartitionId, TaskId>,
    updates: BTreeMap<TaskId, BTreeMap<PartitionId, TaskUpdates>>,
    /// The partitions with updates that a reader of each partition does not compute.
    skipped: BTreeMap<PartitionId, BTreeSet<PartitionId>>,
}

struct Attempt {
    job: PersistedUpdates,
    task: TaskId,
    computed: BTreeSet<PartitionId>,
    /// The updates of each computed partition. They are merged only when the attempt ends, so that
    /// a partition's updates do not include the updates of its persisted ancestors.
    updates: Vec<TaskUpdates>,
    /// The partitions with updates on which the one that is being computed depends so far.
    inputs: BTreeSet<PartitionId>,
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
            inputs: BTreeSet::new(),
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

    /// Encodes the updates that a reader of `partition` skips.
    pub(crate) fn export(&self, partition: PartitionId) -> Vec<u8> {
        let state = locked(&self.0);
        let export = |skipped: &PartitionId| {
            let owner = state.owners.get(skipped)?;
            let updates = state.updates.get(owner)?.get(skipped)?.encode();
            Some(((skipped.0.0, skipped.1), (owner.0.0, owner.1), updates))
        };
        let skipped = state.skipped.get(&partition).into_iter().flatten();
        encode::<Exported>(&Vec::from_iter(skipped.filter_map(export)))
    }

    /// Takes over what another process has exported for `partition`. Returns `None` if the bytes
    /// are damaged.
    pub(crate) fn import(
        &self,
        partition: PartitionId,
        bytes: &[u8],
        totals: &Accumulators,
    ) -> Option<()> {
        for ((rdd, index), (stage, task), updates) in decode::<Exported>(bytes).ok()? {
            let (skipped, owner) = ((RddId(rdd), index), (StageId(stage), task));
            let updates = totals.decode(&updates).ok()?;
            let mut state = locked(&self.0);
            state.skipped.entry(partition).or_default().insert(skipped);
            if *state.owners.entry(skipped).or_insert(owner) == owner {
                let of_task = state.updates.entry(owner).or_default();
                of_task.entry(skipped).or_insert(updates);
            }
        }
        Some(())
    }

    pub(crate) fn clear(&self) {
        *locked(&self.0) = State::default();
    }
}

/// Records that the running attempt has read a persisted partition.
pub(crate) fn record_read(partition: PartitionId) {
    CURRENT_ATTEMPT.with_borrow_mut(|attempt| {
        if let Some(Attempt { job, inputs, .. }) = attempt {
            inputs.extend(locked(&job.0).skipped.get(&partition).into_iter().flatten());
        }
    });
}

/// Computes a partition that is about to be persisted, and records its updates.
pub(crate) fn record_updates(
    partition: PartitionId,
    compute: &mut dyn FnMut() -> Result<(), Halt>,
) -> Result<(), Halt> {
    let take_inputs = |attempt: &mut Option<Attempt>| Some(take(&mut attempt.as_mut()?.inputs));
    let Some(outer_inputs) = CURRENT_ATTEMPT.with_borrow_mut(take_inputs) else {
        return compute();
    };
    let (result, updates) = capture_updates(compute);
    CURRENT_ATTEMPT.with_borrow_mut(|attempt| {
        let attempt = attempt.as_mut().expect("checked above");
        let mut skipped = replace(&mut attempt.inputs, outer_inputs);
        result?;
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
            skipped.insert(partition);
        }
        attempt.inputs.extend(&skipped);
        state.skipped.insert(partition, skipped);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Context;

    /// Each attempt has a process of its own. Task 0 persists the first partition of a chain, and
    /// dies. Other tasks persist the others, and the next attempt of task 0 reads only the last.
    #[test]
    fn a_replica_carries_the_updates_of_its_ancestors_to_their_task() {
        for length in 1..=4 {
            let context = Context::local(1).unwrap();
            let counter = context.counter();
            let partition = |number: usize| (RddId(number as u64), 0);
            let mut replicas: Vec<Vec<u8>> = Vec::new();
            let read = |process: &PersistedUpdates, replicas: &[Vec<u8>]| {
                if let Some(bytes) = replicas.last() {
                    let parent = partition(replicas.len() - 1);
                    let imported = process.import(parent, bytes, context.accumulators());
                    assert_eq!(imported, Some(()));
                    record_read(parent);
                }
            };
            for task in 0..length {
                let process = PersistedUpdates::default();
                let mut compute = || {
                    read(&process, &replicas);
                    counter.add(1 << task);
                    Ok(())
                };
                let persist = || record_updates(partition(task), &mut compute);
                let attempt = || process.run_attempt((StageId(0), task), persist);
                let (result, updates) = capture_updates(attempt);
                assert!(result.is_ok());
                if task > 0 {
                    updates.apply();
                }
                replicas.push(process.export(partition(task)));
            }
            let process = PersistedUpdates::default();
            let attempt = || process.run_attempt((StageId(0), 0), || read(&process, &replicas));
            capture_updates(attempt).1.apply();
            assert_eq!(counter.value(), (1 << length) - 1);
        }
    }
}
