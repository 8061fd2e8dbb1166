//! The contents of the blobs that driver and workers exchange. The servers do not read them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ClusterRunner;
use super::protocol::{ByteBuf, Location};
use crate::executor::remote::TaskReport;
use crate::executor::{RunCounters, TaskFailure, executor_error};
use crate::plan::job::{Job, JobError};
use crate::storage::block::Block;

/// The ID of a shuffle or of a persisted dataset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Stored {
    Shuffle(u64),
    Persisted(u64),
}

/// The output of a map task, or a persisted partition.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct BlockFile {
    pub(super) location: Location,
    /// The end offset of each block in the file.
    pub(super) ends: Vec<u64>,
    /// Whether the gateway has a copy.
    pub(super) has_copy: bool,
    /// Whether the file's executor is dead. Readers then skip the fetch, which would only time out.
    pub(super) is_lost: bool,
}

/// Block files, keyed by shuffle or dataset and by the partition of the task that wrote them.
pub(super) type BlockFiles = BTreeMap<(Stored, usize), BlockFile>;

/// One submission of a stage.
#[derive(Serialize, Deserialize)]
pub(super) enum Submission {
    Stage(Stage),
    /// An injected fault: the worker deletes its files and exits.
    LoseWorker,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Stage {
    /// The replay step of the action that this stage belongs to.
    pub(super) step: u64,
    pub(super) label: String,
    /// The job's argument, if it belongs to [`Context::drive`](crate::Context::drive).
    pub(super) argument: Option<ByteBuf>,
    /// The stage's number in the job.
    pub(super) number: usize,
    pub(super) buffer_bytes: usize,
    pub(super) inputs: BlockFiles,
    pub(super) input_version: u64,
}

/// A task's outcome, as reported by its worker.
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) outcome: Result<TaskReport<BlockFile>, TaskFailure>,
    /// The partitions that the task has persisted, keyed by dataset ID and partition index.
    pub(super) persisted: BTreeMap<(u64, usize), BlockFile>,
    pub(super) fetch_error: Option<String>,
}

/// The recorded result of an action, which workers replay.
#[derive(Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) results: Result<Vec<ByteBuf>, JobError>,
    /// The encoded accumulator updates of each task.
    pub(super) counts: Vec<ByteBuf>,
    pub(super) counters: RunCounters,
}

impl Outcome {
    pub(super) fn apply(self, runner: &ClusterRunner, job: &Job) -> Result<Vec<Block>, JobError> {
        runner.stats.count(|counts| *counts = self.counters);
        for counts in self.counts {
            job.apply_updates(&counts).map_err(executor_error)?;
        }
        let blocks = self.results?.into_iter();
        Ok(blocks
            .map(|bytes| Block::Bytes(bytes.into_vec().into()))
            .collect())
    }
}

/// Describes an action. A worker compares this label with the driver's to detect divergence.
pub(super) fn label(runner: &ClusterRunner, job: &Job) -> String {
    if job.argument().is_some() {
        return driven_label(job);
    }
    format!(
        "the action {} on lineage {:016x} with closures {:016x} of context {}",
        job.action(),
        job.fingerprint(),
        job.closures().code_digest(),
        runner.number
    )
}

/// Describes a job of [`Context::drive`](crate::Context::drive), which has a context of its own.
pub(super) fn driven_label(job: &Job) -> String {
    format!("Context::drive on lineage {:016x}", job.fingerprint())
}
