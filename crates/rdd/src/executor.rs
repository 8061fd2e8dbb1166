//! The multi-process executor, and the counters and fault injection that executors share.
//!
//! Most programs need only `Context::local` or `Context::connect`.

#![cfg_attr(
    not(all(unix, feature = "cluster")),
    allow(
        dead_code,
        unused_imports,
        reason = "some parts serve only one kind of executor"
    )
)]

mod active_job;
#[cfg(feature = "threads")]
pub(crate) mod address;
#[cfg(all(unix, feature = "cluster"))]
pub(crate) mod cluster;
mod map_outputs;
#[cfg(feature = "processes")]
pub(crate) mod processes;
mod progress;
#[cfg(any(feature = "processes", all(unix, feature = "cluster")))]
pub(crate) mod remote;
mod spill_directory;
#[cfg(feature = "threads")]
pub(crate) mod threads;

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use twox_hash::XxHash3_64;

use crate::plan::job::JobError;
use crate::scheduler::Scheduler;
pub use crate::scheduler::SchedulingMode;
use crate::storage::output::Output;
use crate::storage::task::TaskError;
pub(crate) use active_job::{
    AccumulatorUpdates, ActiveJob, Command, Completion, Task, TaskFailure, TaskOutput,
};
pub(crate) use map_outputs::{MapOutputTracker, combine_digests};
#[cfg(feature = "processes")]
pub use processes::{ProcessOptions, Processes, serve_if_worker};
pub(crate) use spill_directory::SpillDirectory;

/// Faults to inject, for examples and tests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Simulates the loss of a worker once this many attempts have finished, counted over all jobs.
    /// The worker loses all its data and is replaced.
    pub lose_worker_at: Option<u64>,
    /// Factor by which the first worker is slowed down. 0 and 1 have no effect.
    pub slow_first_worker: u32,
}

/// An output that differed when it was recomputed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotDeterministic {
    /// The name of the last operator in the stage that produced the output.
    pub operator: String,
    /// The index of the task that produced the output.
    pub partition: usize,
}

/// Counters of an executor.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, crate::Row,
)]
pub struct RunCounters {
    /// Attempts launched.
    pub attempts: u64,
    /// Attempts launched as speculative backups of slow attempts.
    pub backups: u64,
    /// Attempts that finished.
    pub finished: u64,
    /// Workers lost.
    pub workers_lost: u64,
    /// Outputs that differed when they were recomputed.
    pub not_deterministic: u64,
}

/// An executor's counters, and the nondeterministic outputs that it has detected.
#[derive(Debug, Default)]
pub(crate) struct ExecutorStats {
    counts: Mutex<RunCounters>,
    nondeterministic: Mutex<Vec<NotDeterministic>>,
}

impl ExecutorStats {
    pub(crate) fn counters(&self) -> RunCounters {
        *self.counts.lock()
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut RunCounters)) {
        change(&mut self.counts.lock());
    }

    pub(crate) fn not_deterministic(&self) -> Vec<NotDeterministic> {
        self.nondeterministic.lock().clone()
    }

    /// Records that an output of `operator` differed when it was recomputed.
    pub(crate) fn record_nondeterministic(&self, operator: &str, partition: usize) {
        self.count(|counts| counts.not_deterministic += 1);
        self.nondeterministic.lock().push(NotDeterministic {
            operator: operator.to_owned(),
            partition,
        });
    }
}

/// A job's clock, in microseconds since its start.
#[derive(Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns how long to wait for events before the scheduler needs a tick.
    pub(crate) fn tick_timeout(&self, scheduler: &Scheduler) -> Duration {
        let deadline = scheduler.next_deadline().unwrap_or(u64::MAX);
        let wait = deadline.saturating_sub(self.now());
        Duration::from_micros(wait.clamp(1_000, 1_000_000))
    }
}

/// Simulates a straggler by sleeping until the work since `start` has taken `factor` times as long.
pub(crate) fn simulate_straggler(start: Instant, factor: u32, is_cancelled: impl Fn() -> bool) {
    let until = start + start.elapsed() * factor;
    while let Some(remaining) = until.checked_duration_since(Instant::now())
        && !is_cancelled()
    {
        std::thread::sleep(remaining.min(Duration::from_millis(1)));
    }
}

pub(crate) fn executor_error(error: impl std::fmt::Display) -> JobError {
    JobError::Executor {
        message: error.to_string(),
    }
}

/// Formats an error and its causes on one line.
pub(crate) fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        // Arrow's errors already include their source in the message, so avoid repeating it.
        if !text.ends_with(&format!(": {error}")) {
            text = format!("{text}: {error}");
        }
        source = error.source();
    }
    text
}

/// Computes an order-dependent digest of all outputs of a task.
pub(crate) fn digest_outputs(outputs: &[Output]) -> Result<u64, TaskError> {
    let mut combined = 0u64;
    let mut add =
        |digest: u64| combined = (combined.rotate_left(5) ^ digest).wrapping_mul(0x100_0000_01b3);
    for output in outputs {
        let result = output.for_each_chunk(&mut |_, _, bytes| {
            add(XxHash3_64::oneshot(bytes));
            Ok(())
        });
        result.map_err(|source| TaskError::Storage {
            name: "a block".to_owned(),
            source,
        })?;
        add(1);
    }
    Ok(combined)
}

/// Returns the size limit of a task's hash table, sort buffer or shuffle buffer. Each buffer gets a
/// third of the worker's share of the memory budget, but at least 256 KiB.
pub(crate) fn buffer_bytes(memory_bytes: usize, workers: u32) -> usize {
    (memory_bytes / 3 / workers as usize).max(256 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_share_a_third_of_the_budget() {
        assert_eq!(
            [buffer_bytes(12 << 20, 2), buffer_bytes(0, 2)],
            [2 << 20, 256 << 10]
        );
    }
}
