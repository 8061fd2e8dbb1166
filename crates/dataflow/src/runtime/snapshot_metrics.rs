//! The statistics of a run's snapshots: live metrics, and the durations in its report.

use std::time::Duration;

use chandy_lamport::manifest::{Part, Task as TaskId};
use metrics::{Counter, Histogram, counter, describe_counter, describe_histogram, histogram};

use crate::Job;
use crate::body::metrics::TaskLabels;

pub(super) struct SnapshotMetrics {
    completed: Counter,
    seconds: Histogram,
    pub(super) bytes: Counter,
    #[cfg_attr(not(feature = "threads"), expect(dead_code))]
    pub(super) failures: Counter,
}

impl SnapshotMetrics {
    pub(super) fn new() -> Self {
        describe_counter!(COMPLETED, "Snapshots that have been completed");
        describe_histogram!(SECONDS, "Time until a snapshot was durable");
        describe_counter!(BYTES, "Bytes of state and channels written");
        describe_counter!(FAILURES, "Snapshots that have been aborted");
        Self {
            completed: counter!(COMPLETED),
            seconds: histogram!(SECONDS),
            bytes: counter!(BYTES),
            failures: counter!(FAILURES),
        }
    }

    pub(super) fn completed(&self, duration: Duration) {
        self.completed.increment(1);
        self.seconds.record(duration);
    }
}

/// Publishes the size of the files from which a task would restore its keyed state.
pub(super) fn publish_state_size(job: &Job, task: TaskId, part: &Part) {
    if !part.state.is_empty()
        && let Some(index) = job.ids().position(|other| other == task)
    {
        let bytes: u64 = part.state.iter().map(|file| file.length).sum();
        let labels = TaskLabels::new(&job.node(index).ports);
        labels.state_bytes().set(bytes as f64);
    }
}

/// Adds a duration to a list of a report. The list keeps only the latest ones, because a job may
/// run for years.
pub(super) fn keep_recent(durations: &mut Vec<Duration>, duration: Duration) {
    if durations.len() == RECENT_MAX {
        durations.remove(0);
    }
    durations.push(duration);
}

const RECENT_MAX: usize = 4_096;
const COMPLETED: &str = "dataflow_snapshots_total";
const SECONDS: &str = "dataflow_snapshot_seconds";
const BYTES: &str = "dataflow_snapshot_bytes_total";
const FAILURES: &str = "dataflow_snapshot_failures_total";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_keeps_the_latest_durations_in_order() {
        let mut durations = Vec::new();
        for seconds in 0..5_000 {
            keep_recent(&mut durations, Duration::from_secs(seconds));
        }
        assert!(durations.iter().map(Duration::as_secs).eq(904..5_000));
    }
}
