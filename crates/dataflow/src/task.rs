//! The building blocks of a custom runtime.
//!
//! A [`Task`] combines a chain of operators with the snapshot protocol, and has no threads or
//! clocks of its own. [`create_tasks`] builds the tasks of a job, and a [`Persister`] stores their
//! snapshots.

pub(crate) mod persist;

use std::collections::{BTreeMap, VecDeque};

use chandy_lamport::manifest::Task as TaskId;
use chandy_lamport::{
    Channel, ChannelEnd, Envelope, Input, Options, Output, Process, SnapshotId, Time,
};

use crate::body::message::Message;
use crate::body::{Body, Emitter, Poll, RestoredState, StateSnapshot};
use crate::connectors::transactional::RESTORED;
use crate::{Job, TaskError};

pub use crate::task::persist::{PersistError, Persister, create_tasks};

/// A running task.
pub struct Task {
    id: TaskId,
    groups: std::ops::Range<u32>,
    process: Process<Message>,
    body: Box<dyn Body>,
    emitter: Emitter,
    /// Whether each input channel is a back edge. `outputs` holds the same for each output.
    inputs: Vec<bool>,
    outputs: Vec<bool>,
    source: SourceState,
    /// Whether the runtime has determined that no more records can arrive on back edges.
    cycles_closed: bool,
    finished: bool,
    next_input: Channel,
    captured: BTreeMap<SnapshotId, PendingCapture>,
    captures: u64,
    increments_max: usize,
    /// For the last completed snapshot and each later snapshot, the number of incremental snapshots
    /// since the last full snapshot.
    increments: BTreeMap<SnapshotId, usize>,
    /// The last completed snapshot, if it can serve as the base of an incremental snapshot.
    base: Option<SnapshotId>,
    events: VecDeque<TaskEvent>,
}

/// Whether a task has a source, and whether that source has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceState {
    /// The task has no source.
    None,
    Reading,
    /// The source is no longer read, because the run is ending with a savepoint.
    Suspended,
    Ended,
}

/// An event that a task reports to its runtime.
#[derive(Debug)]
pub enum TaskEvent {
    /// The task's part of a snapshot is complete, and can be written.
    Captured(Capture),
    /// The task does not contribute to this snapshot.
    Declined(SnapshotId),
    /// The task's inputs have ended and it has produced all its output. The final snapshot commits
    /// any output that remains.
    Finished,
}

/// A task's part of a snapshot, before it is serialized.
#[derive(Debug)]
pub struct Capture {
    /// The snapshot that the capture belongs to.
    pub id: SnapshotId,
    /// The ID of the task whose state was captured.
    pub task: TaskId,
    /// The key groups that the task owns.
    pub groups: std::ops::Range<u32>,
    /// The position of the task's source, or its watermark.
    pub cursor: Vec<u8>,
    /// The prepared output of the task's sink.
    pub transactions: Vec<u8>,
    /// The task's keyed state, if any.
    pub state: Option<StateSnapshot>,
    /// The in-flight messages recorded in the task's channels.
    pub channels: Vec<(ChannelEnd, Message)>,
}

/// Describes a batch that one replica has read, and that the others must read too.
#[cfg(feature = "threads")]
#[derive(Clone, Debug)]
pub(crate) struct AgreedBatch {
    pub(crate) count: usize,
    splits: Vec<u32>,
    digest: Option<u64>,
}

/// An incomplete capture.
struct PendingCapture {
    capture: Capture,
    /// Whether in-flight messages are still being recorded.
    is_recording: bool,
    /// The task's keyed state is still being written.
    is_writing: bool,
}

impl Task {
    /// Creates the task with index `task`, restoring it from a snapshot if `restored` is given.
    ///
    /// The task of a [`SplitSource`](crate::SplitSource) then lists and keeps time by itself.
    /// Prefer [`create_tasks`], whose tasks share a lister.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot belongs to a different job, or if a source or sink is unavailable.
    ///
    /// # Panics
    ///
    /// Panics if the job has no such task.
    pub fn new(
        job: &Job,
        task: usize,
        options: Options,
        restored: Option<(&RestoredState<'_>, Vec<(ChannelEnd, Message)>)>,
    ) -> Result<Self, TaskError> {
        let mut task = Self::load(job, task, options, restored)?;
        task.restore_outputs()?;
        Ok(task)
    }

    /// Commits and truncates outputs as the snapshot requires, after [`load`](Self::load).
    pub(crate) fn restore_outputs(&mut self) -> Result<(), TaskError> {
        self.body.completed(RESTORED)
    }

    /// Like [`new`](Self::new), but checks the outputs without modifying them.
    pub(crate) fn load(
        job: &Job,
        task: usize,
        options: Options,
        restored: Option<(&RestoredState<'_>, Vec<(ChannelEnd, Message)>)>,
    ) -> Result<Self, TaskError> {
        let node = job.node(task);
        let mut body = job.create_body(task);
        let beginning = RestoredState::default();
        let (restored, recorded) = restored.unwrap_or((&beginning, Vec::new()));
        body.restore(restored)?;
        let outputs = node.outputs.len();
        let process = Process::restore(options, job.edges(task), outputs, recorded)?;
        let tasks = job.parallelism()[&node.id.operator];
        let is_back_edge = |&link: &usize| job.links()[link].is_back_edge;
        Ok(Self {
            id: node.id,
            groups: job.key_groups().range(node.id.subtask, tasks),
            process,
            body,
            emitter: Emitter::default(),
            inputs: node.inputs.iter().map(is_back_edge).collect(),
            outputs: node.outputs.iter().map(is_back_edge).collect(),
            source: if job.is_source(task) {
                SourceState::Reading
            } else {
                SourceState::None
            },
            cycles_closed: false,
            finished: false,
            next_input: 0,
            captured: BTreeMap::new(),
            captures: 0,
            increments_max: 0,
            increments: BTreeMap::new(),
            base: None,
            events: VecDeque::new(),
        })
    }

    /// Returns the task's ID.
    #[must_use]
    pub fn id(&self) -> TaskId {
        self.id
    }

    /// Passes a received message to the task.
    ///
    /// # Errors
    ///
    /// Fails if the sender violates the snapshot protocol, or if a sink fails during a snapshot.
    pub fn arrive(
        &mut self,
        now: Time,
        from: Channel,
        wire: Envelope<Message>,
    ) -> Result<(), TaskError> {
        self.dispatch(now, Input::Arrive { from, wire })
    }

    /// Returns whether an input's queue accepts another message. The capacity is ignored during a
    /// stop-the-world snapshot, because the marker must arrive although the queue is not drained.
    #[must_use]
    pub fn has_capacity(&self, from: Channel, capacity: usize) -> bool {
        self.process.queued_input(from) < capacity || self.process.stopped().is_some()
    }

    /// Returns the length of an output's queue.
    #[must_use]
    pub fn queued_output(&self, to: Channel) -> usize {
        self.process.queued_output(to)
    }

    /// Dequeues the next message to send on the output `to`.
    ///
    /// # Errors
    ///
    /// Fails if a sink fails during a snapshot.
    pub fn transmit(
        &mut self,
        now: Time,
        to: Channel,
    ) -> Result<Option<Envelope<Message>>, TaskError> {
        self.process.step(now, Input::Transmit(to))?;
        let mut sent = None;
        let outputs: Vec<_> = self.process.outputs().collect();
        for output in outputs {
            match output {
                Output::Transmit { wire, .. } => sent = Some(wire),
                other => self.execute(now, other)?,
            }
        }
        Ok(sent)
    }

    /// Processes one message, or reads one batch from the source. Returns whether there was any
    /// work.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    pub fn work(&mut self, now: Time) -> Result<bool, TaskError> {
        if self
            .process
            .next_deadline()
            .is_some_and(|deadline| deadline <= now)
        {
            self.dispatch(now, Input::Tick)?;
        }
        self.emitter.now = now;
        // The operators must not take a suspended source for an idle one.
        if self.source == SourceState::Suspended {
            return Ok(false);
        }
        if self.source == SourceState::Reading && self.process.stopped().is_none() {
            return Ok(self.read_source(now)? || self.notify_idle(now)?);
        }
        // Serve the inputs round-robin, so that none is starved.
        for _ in 0..self.inputs.len() {
            let from = self.next_input;
            self.next_input = (from + 1) % self.inputs.len();
            if self.process.is_ready(from) {
                self.dispatch(now, Input::Next(from))?;
                self.finish_if_ended(now)?;
                return Ok(true);
            }
        }
        self.notify_idle(now)
    }

    /// Tells the operators that the task is idle, so that they can react to the passage of time.
    /// Returns whether they emitted any message.
    fn notify_idle(&mut self, now: Time) -> Result<bool, TaskError> {
        if self.finished || self.process.stopped().is_some() {
            return Ok(false);
        }
        self.body.idle(&mut self.emitter)?;
        let has_emitted = !self.emitter.sends.is_empty();
        self.send(now)?;
        Ok(has_emitted)
    }

    /// Reads one batch from the source of a replicated task. If another replica has already decided
    /// the batch size, pass it as `agreed`. Otherwise, the task reads the records that are
    /// available. The sources of all replicas must return the same records and
    /// [splits](crate::Source::splits) in the same order.
    ///
    /// Returns the batch size, which is 0 at the end of input, or `None` if the source is idle.
    /// An agreed size of 0 ends the source, even if it has more records.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    pub fn read_replicated(
        &mut self,
        now: Time,
        agreed: Option<usize>,
    ) -> Result<Option<usize>, TaskError> {
        if let Some(count) = agreed {
            self.body.poll_again(count, &mut self.emitter)?;
            self.send(now)?;
            if count == 0 {
                self.source = SourceState::Ended;
                self.finish_if_ended(now)?;
            }
            return Ok(agreed);
        }
        let progressed = self.read_source(now)?;
        let count = if progressed { self.body.polled() } else { 0 };
        Ok(match self.source {
            SourceState::Ended => Some(0),
            // Report an empty batch as idle, because a size of 0 would signal the end of input to
            // the other replicas.
            _ => (count > 0).then_some(count),
        })
    }

    /// Returns the description of the last batch read, so that the other replicas can repeat the
    /// read. `count` is the number of records in the batch.
    #[cfg(feature = "threads")]
    pub(crate) fn polled_batch(&mut self, count: usize) -> AgreedBatch {
        AgreedBatch {
            count,
            splits: self.body.polled_splits(),
            digest: self.emitter.polled_digest.take(),
        }
    }

    /// Buffers available records of a batch that another replica has read. Returns whether the
    /// batch is complete, so that `read_replicated` will not wait.
    #[cfg(feature = "threads")]
    pub(crate) fn prefetch(&mut self, batch: AgreedBatch) -> Result<bool, TaskError> {
        self.emitter.agreed_splits = Some(batch.splits);
        self.emitter.agreed_digest = batch.digest;
        self.body.prefetch(batch.count, &mut self.emitter)
    }

    /// Makes the task's source describe its batches for other replicas.
    #[cfg(feature = "threads")]
    pub(crate) fn make_replica(&mut self) {
        self.emitter.is_replica = true;
    }

    /// Returns whether the source had no split at its last read.
    #[cfg(feature = "threads")]
    pub(crate) fn awaits_splits(&self) -> bool {
        self.emitter.awaits_splits
    }

    /// Repeats another replica's read that had no records, without reading the source.
    #[cfg(feature = "threads")]
    pub(crate) fn repeat_idle_read(&mut self, awaits_splits: bool) -> Result<(), TaskError> {
        self.emitter.agreed_idleness = Some(awaits_splits);
        self.read_source(0).map(drop)
    }

    fn read_source(&mut self, now: Time) -> Result<bool, TaskError> {
        let poll = self.body.poll(&mut self.emitter)?;
        self.send(now)?;
        if poll == Poll::Ended {
            self.source = SourceState::Ended;
            self.finish_if_ended(now)?;
        }
        Ok(poll != Poll::Idle)
    }

    /// Returns whether the task has a source that may have more records.
    #[must_use]
    pub fn is_reading(&self) -> bool {
        self.source == SourceState::Reading
    }

    /// Stops reading the task's source without ending it, so that windows stay open.
    #[cfg(feature = "threads")]
    pub(crate) fn suspend_source(&mut self) {
        if self.is_reading() {
            self.source = SourceState::Suspended;
        }
    }

    /// Returns whether all inputs have ended, except back edges.
    #[must_use]
    pub fn forward_ended(&self) -> bool {
        let inputs = self.inputs.iter().enumerate();
        let mut forward = inputs.filter(|(_, is_back_edge)| !**is_back_edge);
        matches!(self.source, SourceState::None | SourceState::Ended)
            && forward.all(|(from, _)| self.process.has_ended(from))
    }

    /// Returns whether the task has sent the end markers of its outputs.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Tells the task that no more records will arrive on its back edges. Call this once all
    /// sources have ended and no message is in flight.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    pub fn close_cycles(&mut self, now: Time) -> Result<(), TaskError> {
        self.cycles_closed = true;
        self.finish_if_ended(now)
    }

    fn finish_if_ended(&mut self, now: Time) -> Result<(), TaskError> {
        let loops = self.inputs.iter().any(|is_back_edge| *is_back_edge);
        if self.finished || !self.forward_ended() || (loops && !self.cycles_closed) {
            return Ok(());
        }
        self.finished = true;
        for to in 0..self.outputs.len() {
            self.dispatch(now, Input::Finish(to))?;
        }
        self.events.push_back(TaskEvent::Finished);
        Ok(())
    }

    /// Starts a snapshot, as requested by the coordinator.
    ///
    /// # Errors
    ///
    /// Fails if a sink cannot prepare its output.
    pub fn initiate(&mut self, now: Time, id: SnapshotId) -> Result<(), TaskError> {
        self.dispatch(now, Input::Initiate(id))
    }

    /// Discards the task's part of a snapshot that the coordinator has aborted.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`initiate`](Self::initiate).
    pub fn abort(&mut self, now: Time, id: SnapshotId) -> Result<(), TaskError> {
        self.discard_capture(id);
        self.dispatch(now, Input::Abort(id))
    }

    /// Notifies the task that a snapshot is complete, so that its sink commits.
    ///
    /// # Errors
    ///
    /// Fails if a sink cannot commit its output.
    pub fn completed(&mut self, now: Time, id: SnapshotId) -> Result<(), TaskError> {
        self.body.completed(id)?;
        self.base = self.increments.contains_key(&id).then_some(id);
        self.increments.retain(|other, _| *other >= id);
        self.dispatch(now, Input::Resume(id))
    }

    /// Makes sinks commit their remaining output. Call this only if no later failure can cause a
    /// restore.
    ///
    /// # Errors
    ///
    /// Fails if a sink cannot commit its output.
    pub fn commit_remaining(&mut self) -> Result<(), TaskError> {
        self.body.finish()
    }

    /// Sets the maximum number of incremental snapshots between two full snapshots. The default
    /// is 0.
    pub fn set_increments_max(&mut self, increments_max: usize) {
        self.increments_max = increments_max;
    }

    /// Makes the next snapshot a full one, because the base for incremental snapshots is lost.
    pub fn rebase(&mut self) {
        self.base = None;
    }

    /// Returns whether the task has keyed state to write.
    #[must_use]
    pub fn is_saving(&self) -> bool {
        self.captured.values().any(|parts| parts.is_writing)
    }

    /// Serializes `buckets` more hash buckets of keyed state for the pending snapshots. Returns
    /// whether there was anything to serialize. Call this between any two calls of
    /// [`work`](Self::work).
    pub fn save(&mut self, buckets: usize) -> bool {
        if !self.is_saving() {
            return false;
        }
        let written = self.body.state().and_then(|state| state.write(buckets));
        if let Some(written) = written {
            let id = written.id;
            if let Some(parts) = self.captured.get_mut(&id) {
                parts.is_writing = false;
                parts.capture.state = Some(written);
            }
            self.emit_capture(id);
        }
        true
    }

    /// Emits the capture for a snapshot, if it is complete.
    fn emit_capture(&mut self, id: SnapshotId) {
        let parts = self.captured.get(&id);
        if parts.is_some_and(|parts| !parts.is_recording && !parts.is_writing)
            && let Some(parts) = self.captured.remove(&id)
        {
            self.events.push_back(TaskEvent::Captured(parts.capture));
        }
    }

    fn discard_capture(&mut self, id: SnapshotId) {
        let parts = self.captured.remove(&id);
        self.increments.remove(&id);
        if parts.is_some_and(|parts| parts.is_writing)
            && let Some(state) = self.body.state()
        {
            state.abandon(id);
        }
    }

    /// Makes the task send empty batches too, so that receivers can read their inputs in strict
    /// round-robin order.
    pub fn keep_empty_batches(&mut self) {
        self.emitter.keep_empty = true;
    }

    /// Processes the next message of this input only. Returns whether there was one.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    pub fn process_input(&mut self, now: Time, from: Channel) -> Result<bool, TaskError> {
        let ready = self.process.is_ready(from);
        if ready {
            self.dispatch(now, Input::Next(from))?;
            self.finish_if_ended(now)?;
        }
        Ok(ready)
    }

    /// Returns whether an input has ended.
    #[must_use]
    pub fn has_ended(&self, from: Channel) -> bool {
        self.process.has_ended(from)
    }

    /// Returns how many times the task's state has been captured.
    #[must_use]
    pub fn captures(&self) -> u64 {
        self.captures
    }

    /// Returns whether the task is paused until a stop-the-world snapshot is complete.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.process.stopped().is_some()
    }

    /// Drains the events that have occurred since the last call.
    pub fn events(&mut self) -> impl Iterator<Item = TaskEvent> + use<'_> {
        self.events.drain(..)
    }

    /// Returns the time at which [`work`](Self::work) must be called even if no message arrives.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.process.next_deadline()
    }

    fn dispatch(&mut self, now: Time, input: Input<Message>) -> Result<(), TaskError> {
        self.process.step(now, input)?;
        let outputs: Vec<_> = self.process.outputs().collect();
        for output in outputs {
            self.execute(now, output)?;
        }
        Ok(())
    }

    fn execute(&mut self, now: Time, output: Output<Message>) -> Result<(), TaskError> {
        match output {
            Output::Deliver { from, message } => {
                self.body.message(from, message, &mut self.emitter)?;
                self.send(now)?;
            }
            Output::Ended(from) => {
                self.body.ended(from, &mut self.emitter)?;
                self.send(now)?;
            }
            Output::TakeState(id) => {
                let mut captured = self.body.capture(id)?;
                let is_writing = self.capture_state(id)?;
                let capture = Capture {
                    id,
                    task: self.id,
                    groups: self.groups.clone(),
                    cursor: captured.encode_position(self.source != SourceState::None),
                    transactions: captured.transactions,
                    state: None,
                    channels: Vec::new(),
                };
                let parts = PendingCapture {
                    capture,
                    is_recording: true,
                    is_writing,
                };
                self.captured.insert(id, parts);
                self.captures += 1;
            }
            Output::Record {
                id,
                place: end,
                message,
            } => {
                let is_back_edge = match end {
                    ChannelEnd::In(channel) => self.inputs[channel],
                    ChannelEnd::Out(channel) => self.outputs[channel],
                };
                // A restored cycle finds its watermark anew.
                let is_stored = !is_back_edge || matches!(message, Message::Batch(_));
                if let Some(parts) = self.captured.get_mut(&id).filter(|_| is_stored) {
                    parts.capture.channels.push((end, message));
                }
            }
            Output::Complete(id) => {
                if let Some(parts) = self.captured.get_mut(&id) {
                    parts.is_recording = false;
                }
                self.emit_capture(id);
            }
            Output::Declined(id) => {
                self.discard_capture(id);
                self.events.push_back(TaskEvent::Declined(id));
            }
            Output::Transmit { .. } => unreachable!("only Input::Transmit transmits"),
        }
        Ok(())
    }

    /// Captures the keyed state. Returns whether the task has keyed state, which `save` must then
    /// serialize.
    fn capture_state(&mut self, id: SnapshotId) -> Result<bool, TaskError> {
        let Some(state) = self.body.state() else {
            return Ok(false);
        };
        let before = |base| self.increments.get(&base).copied().unwrap_or(0);
        // Limit the chain of incremental snapshots, all of which a restore must read.
        let base = self.base.filter(|base| before(*base) < self.increments_max);
        let is_incremental = state.capture(id, base)?;
        let increments = base
            .filter(|_| is_incremental)
            .map_or(0, |base| before(base) + 1);
        self.increments.insert(id, increments);
        Ok(true)
    }

    fn send(&mut self, now: Time) -> Result<(), TaskError> {
        for (to, message) in self.emitter.sends.drain(..) {
            self.process.step(now, Input::Send { to, message })?;
        }
        Ok(())
    }
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "task {}.{}", self.id.operator, self.id.subtask)
    }
}
