//! Keeps the accumulator updates that were made while computing persisted partitions.
//!
//! A persisted partition survives even if the attempt that computed it fails, is overtaken by a
//! backup, or repeats a task that has already counted. Its updates therefore belong to no task.
//! Every attempt that uses the partition reports them, with those of its persisted ancestors, and
//! the driver counts one report. A replica that another process can read carries them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::data::RddId;
use crate::plan::accumulator::{Accumulators, CountedPartitions, TaskUpdates, capture_updates};
use crate::scheduler::StageId;
use crate::storage::block::{BlockError, decode, encode};
use crate::storage::task::Halt;

type PartitionId = (RddId, usize);
/// A dataset's number, a partition, and its encoded updates.
type Exported = (u64, usize, Vec<u8>);

/// The updates of one job in this process.
#[derive(Clone, Default)]
pub(crate) struct PersistedUpdates(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The updates of each partition, without those of its persisted ancestors.
    updates: BTreeMap<PartitionId, TaskUpdates>,
    /// The partitions with updates that a reader of each partition does not compute.
    skipped: BTreeMap<PartitionId, BTreeSet<PartitionId>>,
    counted: CountedPartitions,
}

struct Attempt {
    job: PersistedUpdates,
    /// The partitions with updates that the attempt has used. While it computes a persisted
    /// partition, these are only the inputs of that one.
    used: BTreeSet<PartitionId>,
}

thread_local! {
    static CURRENT_ATTEMPT: RefCell<Option<Attempt>> = const { RefCell::new(None) };
}

impl PersistedUpdates {
    /// Runs an attempt, then adds the updates of the persisted partitions that it has used.
    pub(crate) fn run_attempt<R>(&self, task: (StageId, usize), run: impl FnOnce() -> R) -> R {
        struct AttemptGuard(Option<Attempt>);

        impl Drop for AttemptGuard {
            fn drop(&mut self) {
                CURRENT_ATTEMPT.set(self.0.take());
            }
        }

        let _outer = AttemptGuard(CURRENT_ATTEMPT.replace(Some(Attempt {
            job: self.clone(),
            used: BTreeSet::new(),
        })));
        let result = run();
        let attempt = CURRENT_ATTEMPT.take().expect("set above");
        for (rdd, partition) in attempt.used {
            let state = self.0.lock();
            if let Some(updates) = state.updates.get(&(rdd, partition)) {
                let usage = ((rdd.0, partition), (task.0.0, task.1));
                updates.copy().add_to_task(usage, &state.counted);
            }
        }
        result
    }

    /// Decodes the updates of one of this job's tasks.
    pub(crate) fn decode(
        &self,
        bytes: &[u8],
        totals: &Accumulators,
    ) -> Result<TaskUpdates, BlockError> {
        let counted = self.0.lock().counted.clone();
        totals.decode(bytes, &counted)
    }

    /// Encodes the updates that a reader of `partition` skips.
    pub(crate) fn export(&self, partition: PartitionId) -> Vec<u8> {
        let state = self.0.lock();
        let export = |skipped: &PartitionId| {
            let updates = state.updates.get(skipped)?;
            Some((skipped.0.0, skipped.1, updates.encode()))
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
        let mut skipped = BTreeSet::new();
        for (rdd, index, updates) in decode::<Exported>(bytes).ok()? {
            let source = (RddId(rdd), index);
            let updates = self.decode(&updates, totals).ok()?;
            self.0.lock().updates.insert(source, updates);
            skipped.insert(source);
        }
        self.0.lock().skipped.insert(partition, skipped);
        Some(())
    }

    /// Ends a run of the job, and counts the partitions that no task has reported. After a failure
    /// they stay persisted, so no later job would compute them.
    pub(crate) fn end_run(&self) {
        let state = take(&mut *self.0.lock());
        for ((rdd, partition), updates) in state.updates {
            if !state.counted.contains((rdd.0, partition)) {
                updates.apply();
            }
        }
    }
}

/// Records that the running attempt has read a persisted partition.
pub(crate) fn record_read(partition: PartitionId) {
    CURRENT_ATTEMPT.with_borrow_mut(|attempt| {
        if let Some(Attempt { job, used }) = attempt {
            used.extend(job.0.lock().skipped.get(&partition).into_iter().flatten());
        }
    });
}

/// Computes a partition that is about to be persisted, and records its updates.
pub(crate) fn record_updates(
    partition: PartitionId,
    compute: &mut dyn FnMut() -> Result<(), Halt>,
) -> Result<(), Halt> {
    let take_used = |attempt: &mut Option<Attempt>| Some(take(&mut attempt.as_mut()?.used));
    let Some(used_before) = CURRENT_ATTEMPT.with_borrow_mut(take_used) else {
        return compute();
    };
    let (result, updates) = capture_updates(compute);
    CURRENT_ATTEMPT.with_borrow_mut(|attempt| {
        let attempt = attempt.as_mut().expect("checked above");
        let mut skipped = replace(&mut attempt.used, used_before);
        result?;
        let mut state = attempt.job.0.lock();
        if !updates.is_empty() {
            state.updates.insert(partition, updates);
            skipped.insert(partition);
        }
        attempt.used.extend(&skipped);
        state.skipped.insert(partition, skipped);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Context;

    const CHAIN: usize = 4;

    /// Each attempt has a process of its own, reads the replica of the attempt before it, and
    /// persists the next partition of a chain. The driver drops any of them, except the last.
    #[test]
    fn each_partition_counts_once_whichever_attempts_are_dropped() {
        for dropped in 0..1_usize << (CHAIN - 1) {
            let context = Context::local(1).unwrap();
            let counter = context.counter();
            let totals = context.accumulators();
            let driver = PersistedUpdates::default();
            let partition = |number: usize| (RddId(number as u64), 0);
            let mut replica: Option<Vec<u8>> = None;
            for task in 0..CHAIN {
                let process = PersistedUpdates::default();
                let mut compute = || {
                    if let Some(bytes) = &replica {
                        process.import(partition(task - 1), bytes, totals).unwrap();
                        record_read(partition(task - 1));
                    }
                    counter.add(1 << (8 * task));
                    Ok(())
                };
                let persist = || record_updates(partition(task), &mut compute);
                let attempt = || process.run_attempt((StageId(0), task), persist);
                let (result, updates) = capture_updates(attempt);
                assert!(result.is_ok());
                if dropped >> task & 1 == 0 {
                    driver.decode(&updates.encode(), totals).unwrap().apply();
                }
                replica = Some(process.export(partition(task)));
            }
            assert_eq!(counter.value(), 0x0101_0101, "{dropped:b}");
        }
    }
}
