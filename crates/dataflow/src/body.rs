//! The operators of a task, independent of the runtime.

use std::borrow::Cow;
use std::fmt;

use chandy_lamport::{Channel, SnapshotId};

use crate::{Backend, Message, TaskError, Time};

/// The operators of a task, fused.
pub trait Body: Send {
    /// Processes a message of one of the inputs.
    ///
    /// # Errors
    ///
    /// Any error that stops the task.
    fn message(
        &mut self,
        input: Channel,
        message: Message,
        out: &mut Emitter,
    ) -> Result<(), TaskError>;

    /// For a source: emits its next records.
    ///
    /// # Errors
    ///
    /// Any error that stops the task.
    fn poll(&mut self, _out: &mut Emitter) -> Result<Poll, TaskError> {
        Ok(Poll::Ended)
    }

    /// For a source: the number of records that the last poll emitted.
    fn polled(&self) -> usize {
        0
    }

    /// For a source: emits exactly `count` records as one batch, as another replica did. The source
    /// has that many.
    ///
    /// # Errors
    ///
    /// Any error that stops the task.
    fn poll_again(&mut self, _count: usize, _out: &mut Emitter) -> Result<Poll, TaskError> {
        Ok(Poll::Ended)
    }

    /// Called when there are no messages and no records.
    ///
    /// # Errors
    ///
    /// Any error that stops the task.
    fn idle(&mut self, _out: &mut Emitter) -> Result<(), TaskError> {
        Ok(())
    }

    /// Called when an input has ended.
    ///
    /// # Errors
    ///
    /// Any error that stops the task.
    fn ended(&mut self, input: Channel, out: &mut Emitter) -> Result<(), TaskError>;

    /// The current state for a snapshot, except the keyed [`state`](Self::state). Must be quick.
    ///
    /// # Errors
    ///
    /// A sink that cannot prepare its output.
    fn capture(&mut self, id: SnapshotId) -> Result<Captured, TaskError>;

    /// The task's keyed state, if it has any.
    fn state(&mut self) -> Option<&mut dyn State> {
        None
    }

    /// Restores the state from the parts of a snapshot.
    ///
    /// # Errors
    ///
    /// A snapshot of another job, or a sink that cannot commit.
    fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError>;

    /// The snapshot is complete: sinks commit what they prepared up to it.
    ///
    /// # Errors
    ///
    /// A sink that cannot commit.
    fn completed(&mut self, id: SnapshotId) -> Result<(), TaskError>;

    /// All inputs have ended, and no later failure can cause a restore: sinks commit the rest.
    ///
    /// # Errors
    ///
    /// A sink that cannot commit.
    fn finish(&mut self) -> Result<(), TaskError>;
}

/// The result of reading a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Poll {
    /// The source emitted records.
    Emitted,
    /// Nothing now, but there may be more later.
    Idle,
    /// The source has ended.
    Ended,
}

/// The messages that a task sends, by output.
#[derive(Debug, Default)]
pub struct Emitter {
    pub(crate) sends: Vec<(Channel, Message)>,
    /// Sends even empty batches, so that a receiver can process its inputs in turn.
    pub(crate) keep_empty: bool,
    /// The runtime's present time.
    pub(crate) now: Time,
    /// The source has ended for this run only.
    pub(crate) paused: bool,
    /// The result of [`Source::splits`](crate::Source::splits).
    pub(crate) splits: Vec<u32>,
}

impl Emitter {
    /// Sends a message.
    pub fn send(&mut self, to: Channel, message: Message) {
        self.sends.push((to, message));
    }

    /// What was sent, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = (Channel, Message)> + use<'_> {
        self.sends.drain(..)
    }
}

/// The state of a task in a snapshot.
#[derive(Debug, Default)]
pub struct Captured {
    /// The position at which the task's source continues.
    pub cursor: Vec<u8>,
    /// The prepared output of the task's sink.
    pub transactions: Vec<u8>,
    /// Small additional state: watermarks.
    pub extra: Vec<u8>,
}

impl Captured {
    /// The position that a snapshot stores for a task: for one that reads a source its cursor,
    /// followed by the small additional state if there is any; for another task only the latter.
    pub(crate) fn position(&mut self, reads: bool) -> Vec<u8> {
        let extra = std::mem::take(&mut self.extra);
        if !reads {
            return extra;
        }
        let mut position = std::mem::take(&mut self.cursor);
        if !extra.is_empty() {
            position.extend(&extra);
            position.extend((extra.len() as u64).to_le_bytes());
            position.extend(BESIDE);
        }
        position
    }
}

/// The cursor of a source, and the small state stored with it.
pub(crate) fn cursor_of(position: &[u8]) -> (&[u8], &[u8]) {
    let beside = position.strip_suffix(BESIDE).and_then(|rest| {
        let (rest, length) = rest.split_last_chunk()?;
        let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
        rest.split_at_checked(rest.len().checked_sub(length)?)
    });
    beside.unwrap_or((position, &[]))
}

/// Keyed state, as a task uses it.
pub trait State {
    /// Assigns the current state to a snapshot. With `since`, entries that have not changed since
    /// that snapshot may be left out; returns whether they will be.
    ///
    /// # Errors
    ///
    /// State on disk that cannot be read.
    fn capture(&mut self, id: SnapshotId, since: Option<SnapshotId>) -> Result<bool, TaskError>;

    /// Continues writing the oldest snapshot for `places` hash buckets. Returns it once it is
    /// complete.
    fn write(&mut self, places: usize) -> Option<Written>;

    /// Drops a snapshot that is not written yet.
    fn abandon(&mut self, id: SnapshotId);
}

/// Keyed state at the time of a snapshot.
pub struct Written {
    /// The snapshot that the state belongs to.
    pub id: SnapshotId,
    /// Entries that have not changed since this snapshot are left out.
    pub since: Option<SnapshotId>,
    /// The files with the encoded state.
    pub files: Files,
}

/// The files of a snapshot, in order, produced on demand: together they may exceed memory.
pub type Files = Box<dyn Iterator<Item = Result<Vec<u8>, TaskError>> + Send>;

/// Reads a file of a snapshot on demand.
pub type Read<'a> = Box<dyn Fn() -> Result<Cow<'a, [u8]>, TaskError> + 'a>;

/// The parts of snapshots from which a task resumes.
#[derive(Default)]
pub struct Restored<'a> {
    /// The positions at which the task's sources continue.
    pub cursors: Vec<&'a [u8]>,
    /// Output that the task's sink must commit.
    pub commit: Vec<&'a [u8]>,
    /// Files of keyed state, bases before their increments.
    pub state: Vec<Read<'a>>,
    /// Small additional state of all tasks whose keys now belong to this one.
    pub extra: Vec<u8>,
    /// The runtime commits outputs: sinks must not write to them.
    pub detached: bool,
}

/// The place of a task in its job, for the function that creates its body.
#[derive(Clone, Debug)]
pub struct Place {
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

impl fmt::Debug for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "state at {:?} since {:?}", self.id, self.since)
    }
}

impl fmt::Debug for Restored<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} files of state", self.state.len())
    }
}

/// Marks additional state after a cursor: no cursor of an older snapshot ends like this.
const BESIDE: &[u8; 8] = b"\0splits\x01";
