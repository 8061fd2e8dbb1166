//! The files of the `Durable` runtime. Each file records one step of a task, including its state
//! changes and the messages that it received and sent.

use std::collections::BTreeMap;

use chandy_lamport::manifest::{File, Task as TaskId};
use chandy_lamport::{Manifest, SnapshotId, Storage};
use serde::{Deserialize, Serialize};

use super::any_storage::AnyStorage;
use crate::body::message::{from_bytes, to_bytes};
use crate::error::restore_error::RestoreError;
use crate::restore::metadata::JobMetadata;
use crate::restore::recovery::storage_error;
use crate::restore::state_assignment::check_parameters;
use crate::{Job, TaskError};

/// One step of a task.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Step {
    /// The job metadata, which is present only in a base step. A base step holds the full state and
    /// all messages that were sent but not yet received.
    pub(super) base: Option<Vec<u8>>,
    /// The number of messages received on each input since the job began.
    pub(super) received: Vec<u64>,
    /// The position of the task's source, or its watermark.
    pub(super) cursor: Vec<u8>,
    /// The output that the task's sink writes after this step.
    pub(super) transactions: Vec<u8>,
    /// The keyed state files. They hold the full state in a base step, and only the changes
    /// otherwise.
    pub(super) state: Vec<Vec<u8>>,
    /// The messages sent on each output, with the sequence number of the first message.
    pub(super) sent: Vec<(u64, Vec<Vec<u8>>)>,
}

impl Step {
    /// Encodes the step as the magic `DFST`, a version byte, the postcard-encoded fields, and a
    /// little-endian XXH3 checksum of the preceding bytes.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = [MAGIC, &[VERSION], &to_bytes(self)[..]].concat();
        bytes.extend(checksum(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes a step. Returns `None` if the data is truncated or fails its checksum.
    fn from_bytes(bytes: &[u8]) -> Result<Option<Self>, TaskError> {
        let Some((body, sum)) = bytes.split_last_chunk() else {
            return Ok(None);
        };
        if checksum(body) != u64::from_le_bytes(*sum) {
            return Ok(None);
        }
        match body.strip_prefix(MAGIC).and_then(<[u8]>::split_first) {
            Some((&VERSION, step)) => from_bytes(step).map(Some),
            _ => Err(RestoreError::Steps.into()),
        }
    }
}

/// Returns the file name of a task's step.
pub(super) fn name(task: TaskId, number: u64) -> String {
    format!("{PREFIX}{}.{}-{number:020}", task.operator, task.subtask)
}

fn parse(name: &str) -> Option<(TaskId, u64)> {
    let (task, number) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let (operator, subtask) = task.split_once('.')?;
    let task = TaskId {
        operator: operator.parse().ok()?,
        subtask: subtask.parse().ok()?,
    };
    let number = number.parse().ok()?;
    (self::name(task, number) == name).then_some((task, number))
}

/// A task's latest base step and its successors, with their indices.
type TaskSteps = Vec<(u64, Step)>;

/// Returns the steps of each task, and the file names of superseded or incomplete steps.
pub(super) fn find(
    job: &Job,
    storage: &AnyStorage<'_>,
) -> Result<(Vec<TaskSteps>, Vec<String>), TaskError> {
    let names = storage.names().map_err(storage_error)?;
    if names.iter().any(|name| Manifest::id_of(name).is_some()) {
        return Err(RestoreError::Steps.into());
    }
    let mut numbers: BTreeMap<TaskId, Vec<u64>> = job.ids().map(|id| (id, Vec::new())).collect();
    for (task, number) in names.iter().filter_map(|name| parse(name)) {
        let task = numbers.get_mut(&task).ok_or(RestoreError::Steps)?;
        task.push(number);
    }
    let (mut found, mut unneeded) = (Vec::new(), Vec::new());
    for id in job.ids() {
        let mut steps: Vec<(u64, Step)> = Vec::new();
        let mut numbers = numbers.remove(&id).unwrap_or_default();
        numbers.sort_unstable();
        // Read backwards from the newest step to the most recent base step.
        for (index, number) in numbers.iter().enumerate().rev() {
            let bytes = storage.read(&name(id, *number)).map_err(storage_error)?;
            let step = Step::from_bytes(&bytes.unwrap_or_default())?;
            let Some(step) = step else {
                // A crash may have left the last step incomplete. Drop that step, which is safe
                // because its results were never passed downstream.
                if index + 1 == numbers.len() {
                    unneeded.push(name(id, *number));
                    continue;
                }
                return Err(TaskError::Snapshot);
            };
            if steps.last().is_some_and(|(next, _)| *next != number + 1) {
                return Err(TaskError::Snapshot);
            }
            let base = step.base.clone();
            steps.push((*number, step));
            if let Some(notes) = base {
                check_unchanged(job, &JobMetadata::from_bytes(&notes)?)?;
                unneeded.extend(numbers[..index].iter().map(|older| name(id, *older)));
                break;
            }
        }
        if steps.last().is_some_and(|(_, step)| step.base.is_none()) {
            return Err(TaskError::Snapshot);
        }
        steps.reverse();
        found.push(steps);
    }
    Ok((found, unneeded))
}

/// Checks that the job graph is unchanged. This is required because steps contain in-flight
/// records.
fn check_unchanged(job: &Job, stored: &JobMetadata) -> Result<(), RestoreError> {
    let current = JobMetadata::from_job(job);
    let is_rescaled = !stored.parallelism.is_empty() && stored.parallelism != current.parallelism;
    let is_reconnected = !stored.inputs.is_empty() && stored.inputs != current.inputs;
    if is_rescaled || is_reconnected || stored.operators != current.operators {
        return Err(RestoreError::Steps);
    }
    check_parameters(job, stored)
}

fn checksum(bytes: &[u8]) -> u64 {
    File::of(String::new(), SnapshotId(0), bytes).checksum
}

const PREFIX: &str = "step-";
const MAGIC: &[u8] = b"DFST";
const VERSION: u8 = 1;
