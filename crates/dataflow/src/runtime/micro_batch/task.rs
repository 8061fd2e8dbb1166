//! Runs one task of a batch. Its state is plain data, so it can run on any worker, and again.

use std::borrow::Cow;
use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use chandy_lamport::manifest::File;
use chandy_lamport::state::upgrade_state_file;
use chandy_lamport::{SnapshotId, Storage};
use rdd::{Row, Serde};
use serde_bytes::ByteBuf;

use super::batch_error;
use super::kept::{FileSizes, KeptTask, KeptTasks};
use crate::body::{Body, Emitter, Poll, ReadStateFile, RestoredState, split_position};
use crate::input::{Inputs, News, Told};
use crate::runtime::activity::Activity;
use crate::time::split::IdleTimers;
use crate::{Job, TaskError, Time};

/// The state of a task between batches.
#[derive(Clone, Debug, Default, Row)]
pub(super) struct TaskState {
    pub(super) cursor: Vec<u8>,
    pub(super) transactions: Vec<u8>,
    pub(super) state: Vec<StateFile>,
    /// Whether `state` has only the changes, which the driver must append to the earlier files.
    is_increment: bool,
    /// The random number of the attempt that has left this state, unless the state was restored.
    attempt: Option<u64>,
    idle_timers: IdleTimers,
}

/// A file of keyed state.
#[derive(Clone, Debug, Row)]
pub(super) enum StateFile {
    /// The contents, which the driver reads from the storage and writes to it, and the file that
    /// this run has written them to.
    Inline(Arc<ByteBuf>, Option<Serde<File>>),
    /// A file in the shared storage, and the key groups of the task that wrote it.
    Stored(Serde<File>, Range<u32>),
}

impl StateFile {
    pub(super) fn stored(file: &File, groups: Range<u32>) -> Result<Self, TaskError> {
        Ok(Self::Stored(Serde::new(file).map_err(batch_error)?, groups))
    }
}

/// A storage that tasks use by themselves.
pub(super) trait SharedStorage: Send + Sync {
    fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, TaskError>;
    fn put_file(&self, name: &str, bytes: &[u8]) -> Result<(), TaskError>;
}

impl<S: Storage<Error: Display> + Clone + Send + Sync> SharedStorage for S {
    fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, TaskError> {
        self.read(name).map_err(batch_error)
    }

    fn put_file(&self, name: &str, bytes: &[u8]) -> Result<(), TaskError> {
        self.clone().put(name, bytes).map_err(batch_error)
    }
}

/// The messages of one task for another, or from another, each with its channel.
pub(super) type Messages = Vec<(usize, ByteBuf)>;

/// A task of a job, and the storage of its state.
#[derive(Clone, Copy)]
pub(super) struct Task<'a> {
    pub(super) job: &'a Job,
    pub(super) index: usize,
    /// `None` if the state is inline.
    pub(super) storage: Option<&'a dyn SharedStorage>,
}

/// What a task does in one batch.
pub(super) struct TaskInput<'a> {
    pub(super) stored: &'a TaskState,
    /// The snapshot that ends the batch.
    pub(super) snapshot: SnapshotId,
    pub(super) messages: Messages,
    /// Whether all inputs of the task have ended.
    pub(super) has_ended: bool,
    pub(super) reads_max: usize,
    pub(super) now: Time,
    pub(super) news: News,
    pub(super) kept: &'a KeptTasks,
    pub(super) activity: &'a Activity,
}

pub(super) struct TaskOutput {
    pub(super) stored: TaskState,
    pub(super) messages: Messages,
    pub(super) has_ended: bool,
    pub(super) news: News,
}

impl Task<'_> {
    /// Restores the task without touching its output.
    pub(super) fn load(
        self,
        stored: &TaskState,
        sources: &Inputs,
    ) -> Result<Box<dyn Body>, TaskError> {
        let mut body = self.job.create_body_with(self.index, sources);
        let (cursor, extra) = if self.job.is_source(self.index) {
            split_position(&stored.cursor)
        } else {
            (&[][..], &stored.cursor[..])
        };
        let read = |file| -> ReadStateFile<'_> { Box::new(move || self.read(file)) };
        body.restore(&RestoredState {
            cursors: [cursor].into_iter().filter(|c| !c.is_empty()).collect(),
            commit: stored.pending_transactions(),
            state: stored.state.iter().map(read).collect(),
            extra: extra.to_vec(),
            detached: true,
        })?;
        Ok(body)
    }

    pub(super) fn run(self, mut input: TaskInput<'_>) -> Result<TaskOutput, TaskError> {
        let is_source = self.job.is_source(self.index);
        let snapshot = input.snapshot;
        let mut task = self.resume(&mut input)?;
        let mut out = Emitter {
            now: input.now,
            idle_timers: Some((input.stored.idle_timers.clone(), IdleTimers::default())),
            ..Emitter::default()
        };
        let has_ended = self.process(&mut *task.body, &mut input, &mut out)?;
        let mut captured = task.body.capture(snapshot)?;
        // Two attempts of a task may read different input, so each has its own number.
        task.attempt = RandomState::new().hash_one(std::process::id());
        let base = (task.sizes.allows_increment() && !has_ended).then_some(task.snapshot);
        task.snapshot = snapshot;
        let (state, is_increment) = self.write_state(&mut task, base)?;
        let messages = out
            .drain()
            .map(|(channel, message)| Ok((channel, message.encode()?.into())));
        let output = TaskOutput {
            messages: messages.collect::<Result<_, TaskError>>()?,
            stored: TaskState {
                cursor: captured.encode_position(is_source),
                transactions: captured.transactions,
                state,
                is_increment,
                attempt: Some(task.attempt),
                idle_timers: out.idle_timers.take().unwrap_or_default().1,
            },
            has_ended,
            news: task.sources.news(&mut Told::default()),
        };
        // A source is opened again in each batch, so that no process holds on to its input.
        if task.sizes.is_worth_keeping() && !is_source && !has_ended {
            task.body.completed(snapshot)?;
            task.transactions = task.body.capture(snapshot)?.transactions;
            input.kept.keep(task);
        }
        Ok(output)
    }

    /// Returns the kept task if it has exactly the stored state, and loads the task otherwise.
    fn resume(self, input: &mut TaskInput<'_>) -> Result<KeptTask, TaskError> {
        let stored = input.stored;
        let news = std::mem::take(&mut input.news);
        let kept = input.kept.take(stored.attempt, input.snapshot);
        if let Some(kept) = kept.filter(|kept| kept.transactions == stored.transactions) {
            kept.sources.receive(news);
            return Ok(kept);
        }
        let sources = self.job.inputs.remote();
        sources.receive(news);
        Ok(KeptTask {
            body: self.call(input.activity, || self.load(stored, &sources))?,
            sources,
            snapshot: input.snapshot,
            attempt: 0,
            transactions: Vec::new(),
            sizes: FileSizes::default(),
        })
    }

    /// Processes the task's messages, or reads its source. Returns whether the task has ended.
    fn process(
        self,
        body: &mut dyn Body,
        input: &mut TaskInput<'_>,
        out: &mut Emitter,
    ) -> Result<bool, TaskError> {
        let node = self.job.node(self.index);
        let activity = input.activity;
        for (channel, message) in std::mem::take(&mut input.messages) {
            let link = self.job.links()[node.inputs[channel]];
            let message = self.job.decode(&link, &message)?;
            self.call(activity, || body.message(channel, message, out))?;
        }
        if self.job.is_source(self.index) {
            let mut poll = Poll::Emitted;
            for _ in 0..input.reads_max {
                poll = self.call(activity, || body.poll(out))?;
                if poll != Poll::Emitted {
                    break;
                }
            }
            if poll == Poll::Idle {
                self.call(activity, || body.idle(out))?;
            }
            return Ok(poll == Poll::Ended);
        }
        if input.has_ended {
            for channel in 0..node.inputs.len() {
                self.call(activity, || body.ended(channel, out))?;
            }
        } else {
            self.call(activity, || body.idle(out))?;
        }
        Ok(input.has_ended)
    }

    /// Writes the keyed state, if possible only its changes since `base`. Returns the files, and
    /// whether they are such an increment.
    fn write_state(
        self,
        task: &mut KeptTask,
        base: Option<SnapshotId>,
    ) -> Result<(Vec<StateFile>, bool), TaskError> {
        let Some(state) = task.body.state() else {
            return Ok((Vec::new(), false));
        };
        let is_increment = state.capture(task.snapshot, base)?;
        let written = state.write(usize::MAX).into_iter();
        let mut files = Vec::new();
        let mut length = 0;
        for (number, bytes) in (0..).zip(written.flat_map(|written| written.files)) {
            let bytes = bytes?;
            length += bytes.len() as u64;
            files.push(self.write(task, number, bytes)?);
        }
        task.sizes = task.sizes.after(length, is_increment);
        Ok((files, is_increment))
    }

    pub(super) fn call<R>(self, activity: &Activity, call: impl FnOnce() -> R) -> R {
        activity.call(self.index, Instant::now(), call)
    }

    fn read(self, file: &StateFile) -> Result<Cow<'_, [u8]>, TaskError> {
        let (file, groups) = match file {
            StateFile::Inline(bytes, _) => return Ok(Cow::Borrowed(bytes)),
            StateFile::Stored(file, groups) => (file, groups),
        };
        let storage = self.storage.ok_or(TaskError::Snapshot)?;
        let bytes = storage.read_file(&file.name)?;
        let bytes = bytes.ok_or_else(|| not_shared("a worker", &file.name))?;
        if !file.matches(&bytes) {
            return Err(TaskError::Snapshot);
        }
        let key_groups = self.job.key_groups();
        Ok(upgrade_state_file(bytes.into(), key_groups, groups))
    }

    fn write(self, from: &KeptTask, number: u32, bytes: Vec<u8>) -> Result<StateFile, TaskError> {
        let Some(storage) = self.storage else {
            return Ok(StateFile::Inline(Arc::new(bytes.into()), None));
        };
        // Each attempt writes under its own name, so that one that was given up cannot replace a
        // file of the snapshot.
        let task = self.job.node(self.index).id;
        let name = File::state_name(task, from.snapshot, number);
        let name = format!("{name}{ATTEMPT_LABEL}{:016x}", from.attempt);
        storage.put_file(&name, &bytes)?;
        let tasks = self.job.parallelism()[&task.operator];
        let groups = self.job.key_groups().range(task.subtask, tasks);
        StateFile::stored(&File::of(name, from.snapshot, &bytes), groups)
    }
}

impl TaskState {
    /// Replaces this state with the one that the task has left after another batch.
    pub(super) fn advance(&mut self, mut next: Self) {
        if std::mem::take(&mut next.is_increment) {
            next.state.splice(..0, self.state.drain(..));
        }
        *self = next;
    }

    pub(super) fn pending_transactions(&self) -> Vec<&[u8]> {
        let all = [&self.transactions[..]].into_iter();
        all.filter(|bytes| !bytes.is_empty()).collect()
    }
}

/// Returns whether a task has written the file, or has begun to.
pub(super) fn is_attempt_file(name: &str) -> bool {
    let name = name.strip_prefix("unfinished-").unwrap_or(name);
    let attempt = name.rsplit_once(ATTEMPT_LABEL).map(|(_, attempt)| attempt);
    name.starts_with("state-")
        && attempt.is_some_and(|hex| hex.len() == 16 && u64::from_str_radix(hex, 16).is_ok())
}

pub(super) fn not_shared(reader: &str, name: &str) -> TaskError {
    TaskError::io("checking the storage")(io::Error::other(format!(
        "it is not shared, because {reader} cannot find {name}. Use a storage that all hosts see \
         at the same path"
    )))
}

/// Precedes the random part of a file name. Recovery reads digits between `-` and `.` as a snapshot
/// ID, so the label has neither.
const ATTEMPT_LABEL: &str = "_attempt_";
