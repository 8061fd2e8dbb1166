//! Writes captured task state to snapshot files, and restores tasks from those files.

use std::collections::BTreeMap;

use chandy_lamport::manifest::{File, Part, Task as TaskId};
use chandy_lamport::recovery::{RestorePlan, plan};
use chandy_lamport::state::upgrade_state_file;
use chandy_lamport::{ChannelEnd, Event, Manifest, Schedule, SnapshotId, Storage};

use crate::body::message::{Message, from_bytes, to_bytes};
use crate::body::{RestoredState, split_position};
use crate::restore::recovery::adapt_snapshot;
use crate::task::{Capture, Task};
use crate::time::watermarks::{adapt_watermarks, drop_future_watermarks};
use crate::{Job, TaskError};

/// An error from writing a task's captured state.
#[derive(Debug, thiserror::Error)]
pub enum PersistError<E> {
    /// The storage failed.
    #[error("{0}")]
    Storage(E),
    /// The task's keyed state could not be read.
    #[error("{}", .0.message_with_cause())]
    State(TaskError),
}

/// Writes the captured state of tasks to a storage, and tracks the files of incremental snapshots.
#[derive(Debug, Default)]
pub struct Persister {
    /// The keyed state files of each task, for the last completed snapshot and all later snapshots.
    tasks: BTreeMap<TaskId, BTreeMap<SnapshotId, Vec<File>>>,
    bytes: u64,
}

impl Persister {
    /// Returns the number of bytes written.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes a capture, and returns the event for the coordinator.
    ///
    /// # Errors
    ///
    /// Fails if the storage fails or the state cannot be read. The caller must then abort the
    /// snapshot.
    pub fn write<S: Storage>(
        &mut self,
        storage: &mut S,
        capture: Capture,
    ) -> Result<Event, PersistError<S::Error>> {
        let mut names = Vec::new();
        let result = self.write_files(storage, capture, &mut names);
        if result.is_err() {
            // Delete the files of the failed capture, because the coordinator never learns of them.
            // Even a failed `put` may have left a file.
            for name in names {
                // Ignore errors, because the next recovery removes leftover files.
                _ = storage.delete(&name);
            }
        }
        result
    }

    /// Writes a capture, and adds each file to `names` before writing it.
    fn write_files<S: Storage>(
        &mut self,
        storage: &mut S,
        capture: Capture,
        names: &mut Vec<String>,
    ) -> Result<Event, PersistError<S::Error>> {
        let Capture { id, task, .. } = capture;
        let mut part = Part {
            groups: capture.groups,
            cursor: capture.cursor,
            transactions: capture.transactions,
            ..Part::default()
        };
        if let Some(state) = capture.state {
            let base = match state.since {
                Some(since) => self
                    .tasks
                    .get(&task)
                    .and_then(|files| files.get(&since))
                    .cloned(),
                None => Some(Vec::new()),
            };
            let Some(mut files) = base else {
                // The base of this incremental snapshot is no longer known, so it could not be
                // restored.
                return Ok(Event::Declined(id));
            };
            for (number, bytes) in (0u32..).zip(state.files) {
                let name = File::state_name(task, id, number);
                names.push(name.clone());
                files.push(self.put(storage, name, id, &bytes.map_err(PersistError::State)?)?);
            }
            let written = self.tasks.entry(task).or_default();
            written.insert(id, files.clone());
            part.state = files;
        }
        if !capture.channels.is_empty() {
            let bytes = channels_to_bytes(&capture.channels).map_err(PersistError::State)?;
            let name = File::channels_name(task, id);
            names.push(name.clone());
            let file = self.put(storage, name, id, &bytes)?;
            part.channels.push(file);
        }
        Ok(Event::Acknowledged { task, id, part })
    }

    /// Drops the file lists of snapshots before the completed snapshot `id`.
    pub fn completed(&mut self, id: SnapshotId) {
        for written in self.tasks.values_mut() {
            written.retain(|other, _| *other >= id);
        }
    }

    /// Drops the file lists of an aborted snapshot.
    pub fn aborted(&mut self, id: SnapshotId) {
        for written in self.tasks.values_mut() {
            written.remove(&id);
        }
    }

    fn put<S: Storage>(
        &mut self,
        storage: &mut S,
        name: String,
        id: SnapshotId,
        bytes: &[u8],
    ) -> Result<File, PersistError<S::Error>> {
        storage.put(&name, bytes).map_err(PersistError::Storage)?;
        let file = File::of(name, id, bytes);
        self.bytes += file.length;
        Ok(file)
    }
}

/// Creates all tasks of a job, restoring them from `snapshot` if it is given.
///
/// # Errors
///
/// Fails if the snapshot belongs to a different job or its files are missing.
pub fn create_tasks<S: Storage>(
    job: &Job,
    options: &chandy_lamport::Options,
    schedule: &Schedule,
    snapshot: Option<(&S, &Manifest)>,
) -> Result<Vec<Task>, TaskError> {
    let job = &job.for_run();
    let Some((storage, manifest)) = snapshot else {
        let tasks = initial_tasks(job, options, 0..job.tasks())?;
        let start = |(_, mut task): (_, Task)| task.restore_outputs().map(|()| task);
        return tasks.into_iter().map(start).collect();
    };
    let manifest = adapt_snapshot(job, storage, manifest)?.manifest;
    let restores = plan(&manifest, schedule, job.key_groups(), &job.parallelism())?;
    let read = |name: &str| storage.read(name).ok().flatten();
    let restores = restores.iter().enumerate();
    let mut tasks = restores
        .map(|(task, from)| restore(job, task, options, &read, from))
        .collect::<Result<Vec<_>, _>>()?;
    // Outputs are modified only after every task has accepted the snapshot.
    tasks.iter_mut().try_for_each(Task::restore_outputs)?;
    Ok(tasks)
}

/// Creates the given tasks in their initial state, and returns each with its index. Call
/// [`Task::restore_outputs`] once all tasks of the job exist.
pub(crate) fn initial_tasks(
    job: &Job,
    options: &chandy_lamport::Options,
    local_tasks: impl Iterator<Item = usize>,
) -> Result<Vec<(usize, Task)>, TaskError> {
    let begin = |task| Ok((task, Task::load(job, task, options.clone(), None)?));
    local_tasks.map(begin).collect()
}

/// Restores a task from a snapshot without modifying its outputs. `read` reads a snapshot file by
/// name.
pub(crate) fn restore(
    job: &Job,
    task: usize,
    options: &chandy_lamport::Options,
    read: &dyn Fn(&str) -> Option<Vec<u8>>,
    from: &RestorePlan<'_>,
) -> Result<Task, TaskError> {
    let (restored, recorded) = load(job, task, read, from)?;
    Task::load(job, task, options.clone(), Some((&restored, recorded)))
}

type Recorded = Vec<(ChannelEnd, Message)>;

fn load<'a>(
    job: &Job,
    task: usize,
    read: &'a dyn Fn(&str) -> Option<Vec<u8>>,
    restore: &RestorePlan<'a>,
) -> Result<(RestoredState<'a>, Recorded), TaskError> {
    let read = move |file: &File| {
        let bytes = read(&file.name).filter(|bytes| file.matches(bytes));
        bytes.ok_or(TaskError::Snapshot)
    };
    let source = job.is_source(task);
    let mut restored = RestoredState {
        commit: restore.commit.clone(),
        ..RestoredState::default()
    };
    if source {
        for position in &restore.cursors {
            let (cursor, extra) = split_position(position);
            restored.cursors.push(cursor);
            restored.extra.extend(extra);
        }
    }
    for part in &restore.state {
        if !source {
            let inputs = job.forward_inputs(task);
            let watermarks = adapt_watermarks(&part.cursor, inputs)?;
            restored
                .extra
                .extend(drop_future_watermarks(watermarks, job.max_timestamp())?);
        }
        for file in &part.state {
            let (groups, range) = (job.key_groups(), &part.groups);
            let read = move || Ok(upgrade_state_file(read(file)?.into(), groups, range));
            restored.state.push(Box::new(read));
        }
    }
    let mut recorded = Vec::new();
    for file in restore.channels.iter().flat_map(|part| &part.channels) {
        recorded.extend(channels_from_bytes(job, task, &read(file)?)?);
    }
    if let Some(latest) = job.max_timestamp() {
        recorded.retain(|(_, message)| !message.is_ahead(latest));
    }
    Ok((restored, recorded))
}

fn channels_to_bytes(channels: &[(ChannelEnd, Message)]) -> Result<Vec<u8>, TaskError> {
    let mut encoded = Vec::new();
    for (end, message) in channels {
        encoded.push(match end {
            ChannelEnd::In(channel) => (true, *channel, message.encode()?),
            ChannelEnd::Out(channel) => (false, *channel, message.encode()?),
        });
    }
    Ok(to_bytes(&encoded))
}

fn channels_from_bytes(job: &Job, task: usize, bytes: &[u8]) -> Result<Recorded, TaskError> {
    let node = job.node(task);
    let messages: Vec<(bool, usize, Vec<u8>)> = from_bytes(bytes)?;
    let decode = |(incoming, channel, bytes): (bool, usize, Vec<u8>)| {
        let links = if incoming {
            &node.inputs
        } else {
            &node.outputs
        };
        let link = *links.get(channel).ok_or(TaskError::Snapshot)?;
        let message = job.decode(&job.links()[link], &bytes)?;
        let end = if incoming {
            ChannelEnd::In(channel)
        } else {
            ChannelEnd::Out(channel)
        };
        Ok((end, message))
    };
    messages.into_iter().map(decode).collect()
}
