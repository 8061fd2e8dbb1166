//! The interface between a task and its chain of operators. It is the same for all runtimes.

pub(crate) mod backend;
#[cfg(feature = "fjall")]
pub(crate) mod disk;
pub(crate) mod message;
pub(crate) mod metrics;
pub(crate) mod ports;
pub(crate) mod push;
pub(crate) mod shares;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use chandy_lamport::{Channel, SnapshotId};

use crate::body::message::Message;
use crate::time::split::{IdleTimers, Split};
use crate::{Backend, TaskError, Time};

/// The chain of operators that one task executes.
pub trait Body: Send {
    /// Processes a message from one of the inputs.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    fn message(
        &mut self,
        input: Channel,
        message: Message,
        out: &mut Emitter,
    ) -> Result<(), TaskError>;

    /// Reads and emits the next records, if the task is a source.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    fn poll(&mut self, _out: &mut Emitter) -> Result<Poll, TaskError> {
        Ok(Poll::Ended)
    }

    /// Returns the number of records that the last poll of the source emitted.
    fn polled(&self) -> usize {
        0
    }

    /// Returns the [splits](crate::Source::splits) of the source after its last poll.
    fn polled_splits(&self) -> Vec<u32> {
        Vec::new()
    }

    /// Buffers available records for [`poll_again`](Self::poll_again). Returns whether `count`
    /// records are buffered, in which case that call will not block.
    ///
    /// # Errors
    ///
    /// Fails if the source fails, or differs from the other replica's.
    fn prefetch(&mut self, _count: usize, _out: &mut Emitter) -> Result<bool, TaskError> {
        Ok(true)
    }

    /// Reads exactly `count` records from the source and emits them as one batch. This repeats a
    /// read by another replica, so the records are known to exist. A `count` of 0 ends the source
    /// without reading it.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    fn poll_again(&mut self, _count: usize, _out: &mut Emitter) -> Result<Poll, TaskError> {
        Ok(Poll::Ended)
    }

    /// Called when the task has no input to process.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    fn idle(&mut self, _out: &mut Emitter) -> Result<(), TaskError> {
        Ok(())
    }

    /// Called when an input has ended.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    fn ended(&mut self, input: Channel, out: &mut Emitter) -> Result<(), TaskError>;

    /// Captures the state for a snapshot, except the keyed [`state`](Self::state). The task
    /// processes no records during this call.
    ///
    /// # Errors
    ///
    /// Fails if a sink cannot prepare its output.
    fn capture(&mut self, id: SnapshotId) -> Result<CapturedState, TaskError>;

    /// Returns the task's keyed state, if it has any.
    fn state(&mut self) -> Option<&mut dyn KeyedState> {
        None
    }

    /// Restores the state from the parts of a snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot belongs to a different job, or if a sink cannot commit.
    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError>;

    /// Notifies the operators that a snapshot is complete, so that sinks commit its transactions.
    ///
    /// # Errors
    ///
    /// Fails if a sink cannot commit its output.
    fn completed(&mut self, id: SnapshotId) -> Result<(), TaskError>;

    /// Makes sinks commit their remaining output. Called once all inputs have ended and no later
    /// failure can cause a restore.
    ///
    /// # Errors
    ///
    /// Fails if a sink cannot commit its output.
    fn finish(&mut self) -> Result<(), TaskError>;
}

/// The result of reading a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Poll {
    /// The source emitted records.
    Emitted,
    /// No records are available yet.
    Idle,
    /// The source has ended.
    Ended,
}

/// Collects the messages that a task sends on its output channels.
#[derive(Debug, Default)]
pub struct Emitter {
    pub(crate) sends: Vec<(Channel, Message)>,
    /// Whether to send empty batches. Receivers that read their inputs in strict round-robin order
    /// depend on them.
    pub(crate) keep_empty: bool,
    /// Whether the task belongs to a replica of `Replicated`.
    pub(crate) is_replica: bool,
    /// Whether the operators have been told that their source has no split.
    pub(crate) awaits_splits: bool,
    /// If another replica's next read had no records, whether its source awaited splits.
    pub(crate) agreed_idleness: Option<bool>,
    /// The runtime's current time.
    pub(crate) now: Time,
    /// Whether the source has ended under [`Job::pause_at_end`](crate::Job::pause_at_end).
    pub(crate) paused: bool,
    /// The result of [`Source::splits`](crate::Source::splits).
    pub(crate) splits: Vec<u32>,
    /// The result of [`Source::delayed_splits`](crate::Source::delayed_splits).
    pub(crate) delayed_splits: Vec<u32>,
    /// The event times of a [`SplitSource`](crate::SplitSource)'s splits, during a call of its
    /// operators.
    pub(crate) split_times: Option<BTreeMap<u32, Split>>,
    /// Under `MicroBatch`, the idle timers from the previous batch, and those for the next.
    pub(crate) idle_timers: Option<(IdleTimers, IdleTimers)>,
    /// The splits that another replica reported for the batch that is read next.
    pub(crate) agreed_splits: Option<Vec<u32>>,
    /// The digest of the lines that a replica's file source has just returned.
    pub(crate) polled_digest: Option<u64>,
    /// The digest that another replica reported for the batch that is read next.
    pub(crate) agreed_digest: Option<u64>,
}

impl Emitter {
    /// Sends a message.
    pub fn send(&mut self, to: Channel, message: Message) {
        self.sends.push((to, message));
    }

    /// Removes and returns the queued messages, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = (Channel, Message)> + use<'_> {
        self.sends.drain(..)
    }
}

/// The state of a task in a snapshot.
#[derive(Debug, Default)]
pub struct CapturedState {
    /// The position at which the task's source continues.
    pub cursor: Vec<u8>,
    /// The prepared output of the task's sink.
    pub transactions: Vec<u8>,
    /// Non-keyed state, such as watermarks.
    pub extra: Vec<u8>,
}

impl CapturedState {
    /// Encodes the task's position for a snapshot. Source tasks store their cursor, followed by
    /// `extra` if that is not empty. Other tasks store only `extra`.
    pub(crate) fn encode_position(&mut self, is_source: bool) -> Vec<u8> {
        let extra = std::mem::take(&mut self.extra);
        if !is_source {
            return extra;
        }
        let mut position = std::mem::take(&mut self.cursor);
        // Layout: cursor, extra, length of extra (u64), magic. It is parsed from the end, because
        // the cursor's format belongs to the source.
        if !extra.is_empty() {
            position.extend(&extra);
            position.extend((extra.len() as u64).to_le_bytes());
            position.extend(EXTRA_STATE_MAGIC);
        }
        position
    }
}

/// Splits a stored position into the source's cursor and the extra state.
pub(crate) fn split_position(position: &[u8]) -> (&[u8], &[u8]) {
    let parts = position.strip_suffix(EXTRA_STATE_MAGIC).and_then(|rest| {
        let (rest, length) = rest.split_last_chunk()?;
        let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
        rest.split_at_checked(rest.len().checked_sub(length)?)
    });
    parts.unwrap_or((position, &[]))
}

/// The interface through which a task takes snapshots of its keyed state.
pub trait KeyedState {
    /// Captures the current state for snapshot `id`. If `since` is given, entries that are
    /// unchanged since that snapshot may be omitted. Returns whether the capture is incremental in
    /// this way.
    ///
    /// # Errors
    ///
    /// Fails if on-disk state cannot be read.
    fn capture(&mut self, id: SnapshotId, since: Option<SnapshotId>) -> Result<bool, TaskError>;

    /// Serializes `buckets` more hash buckets of the oldest pending snapshot. Returns the snapshot
    /// once it is complete.
    fn write(&mut self, buckets: usize) -> Option<StateSnapshot>;

    /// Drops a snapshot that is not written yet.
    fn abandon(&mut self, id: SnapshotId);
}

/// Keyed state at the time of a snapshot.
pub struct StateSnapshot {
    /// The snapshot that the state belongs to.
    pub id: SnapshotId,
    /// The base of an incremental snapshot. Entries that are unchanged since the base are omitted.
    pub since: Option<SnapshotId>,
    /// The files with the encoded state.
    pub files: StateFiles,
}

/// An iterator over the files of a snapshot. Files are produced lazily, because together they may
/// not fit in memory.
pub type StateFiles = Box<dyn Iterator<Item = Result<Vec<u8>, TaskError>> + Send>;

/// Reads a file of a snapshot on demand.
pub type ReadStateFile<'a> = Box<dyn Fn() -> Result<Cow<'a, [u8]>, TaskError> + 'a>;

/// The parts of snapshots from which a task resumes.
#[derive(Default)]
pub struct RestoredState<'a> {
    /// The positions at which the task's sources continue.
    pub cursors: Vec<&'a [u8]>,
    /// Output that the task's sink must commit.
    pub commit: Vec<&'a [u8]>,
    /// The keyed state files. Each full snapshot precedes the incremental snapshots that build on
    /// it.
    pub state: Vec<ReadStateFile<'a>>,
    /// The concatenated non-keyed state of all tasks in the snapshot whose keys this task has taken
    /// over.
    pub extra: Vec<u8>,
    /// Set if the runtime commits the outputs itself, so that sinks must not write to them.
    pub detached: bool,
}

/// The description of a task, including its index, parallelism and key groups. It is passed to the
/// function that creates the task's operators.
#[derive(Clone, Debug)]
pub struct TaskInfo {
    /// The task's index among the tasks of its operator.
    pub subtask: u32,
    /// The number of tasks of the operator.
    pub tasks: u32,
    /// The number of input channels.
    pub inputs: usize,
    /// The key groups that the task owns.
    pub groups: std::ops::Range<u32>,
    /// The number of key groups of the job.
    pub key_groups: chandy_lamport::KeyGroups,
    /// The storage of the task's keyed state.
    pub backend: Backend,
}

impl fmt::Debug for StateSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "state at {:?} since {:?}", self.id, self.since)
    }
}

impl fmt::Debug for RestoredState<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} files of state", self.state.len())
    }
}

/// The suffix that marks a stored position in which extra state follows the cursor.
const EXTRA_STATE_MAGIC: &[u8; 8] = b"\0splits\x01";
