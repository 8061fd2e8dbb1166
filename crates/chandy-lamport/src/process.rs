//! The state machine of one process, with its input and output queues.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::cut::{Cut, FinishedSnapshots};
use crate::error::{StepError, TopologyError};
use crate::rules::Rules;
use crate::{
    Channel, ChannelEnd, Envelope, Input, Marker, Options, Output, Protocol, SnapshotId, Time,
};

/// Whether an input is a forward edge or a back edge. The forward edges alone must form no cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Edge {
    /// An edge whose barrier arrives regardless of whether this process has sent a barrier.
    Forward,
    /// An edge that closes a cycle. Its barrier may not arrive until this process has sent a
    /// barrier.
    Back,
}

/// One process of a graph.
///
/// The process owns its input and output queues, because a marker may have to overtake queued
/// messages. The caller, or *driver*, moves messages in and out, runs the application, and executes
/// the actions in [`outputs`](Self::outputs) before the next input. If the application responds to
/// a message, the driver must pass the responses as [`Input::Send`] before any other input.
///
/// ```
/// use chandy_lamport::{Edge, Envelope, Input, Marker, Options, Output, Process, Protocol};
///
/// let id = chandy_lamport::SnapshotId(1);
/// let mut process = Process::<u64>::new(Options::new(Protocol::Aligned), [Edge::Forward; 2], 0)?;
/// for from in 0..2 {
///     let wire = Envelope::Marker { id, marker: Marker::InTurn };
///     process.step(0, Input::Arrive { from, wire })?;
///     process.step(0, Input::Next(from))?;
///     // The state is saved when the barrier has arrived on every input.
///     assert_eq!(process.outputs().any(|output| output == Output::TakeState(id)), from == 1);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Process<M> {
    pub(crate) options: Options,
    pub(crate) inputs: Vec<InputChannel<M>>,
    pub(crate) outputs: Vec<OutputChannel<M>>,
    pub(crate) cuts: BTreeMap<SnapshotId, Cut>,
    pub(crate) finished: FinishedSnapshots,
    /// The last snapshot for which the state was taken.
    pub(crate) colour: SnapshotId,
    pub(crate) stopped: Option<SnapshotId>,
    pub(crate) now: Time,
    pub(crate) pending_actions: VecDeque<Output<M>>,
}

/// An input and its queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct InputChannel<M> {
    pub(crate) edge: Edge,
    pub(crate) queue: VecDeque<Envelope<M>>,
    /// The snapshot whose barrier blocks this input.
    pub(crate) blocked_by: Option<SnapshotId>,
    /// Whether the end-of-channel message has been enqueued.
    closing: bool,
    /// Whether the application has been told that this input has ended.
    pub(crate) ended: bool,
    pub(crate) received: u64,
    /// Number of messages restored from a snapshot. The sender's message count does not include
    /// them.
    pub(crate) restored: u64,
}

/// An output and its queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct OutputChannel<M> {
    pub(crate) queue: VecDeque<Envelope<M>>,
    pub(crate) sent: u64,
    pub(crate) finished: bool,
}

impl<M: Clone> Process<M> {
    /// Creates a process with the given input edges and number of outputs.
    ///
    /// # Errors
    ///
    /// If an input is a back edge and the protocol is [`Protocol::Aligned`].
    pub fn new(
        options: Options,
        inputs: impl IntoIterator<Item = Edge>,
        outputs: usize,
    ) -> Result<Self, TopologyError> {
        let inputs: Vec<_> = inputs.into_iter().map(InputChannel::new).collect();
        let back = inputs.iter().position(|input| input.edge == Edge::Back);
        match back {
            Some(back) if options.protocol == Protocol::Aligned => {
                return Err(TopologyError::BackEdge(back));
            }
            _ => {}
        }
        Ok(Self {
            options,
            inputs,
            outputs: (0..outputs).map(|_| OutputChannel::default()).collect(),
            cuts: BTreeMap::new(),
            finished: FinishedSnapshots::default(),
            colour: SnapshotId::default(),
            stopped: None,
            now: 0,
            pending_actions: VecDeque::new(),
        })
    }

    /// Restores a process from a snapshot. `recorded` holds the messages from the snapshot's
    /// [`Output::Record`] actions, which are enqueued in the given order.
    ///
    /// # Errors
    ///
    /// If [`new`](Self::new) would fail, or a message was recorded for a channel that does not
    /// exist.
    pub fn restore(
        options: Options,
        inputs: impl IntoIterator<Item = Edge>,
        outputs: usize,
        recorded: impl IntoIterator<Item = (ChannelEnd, M)>,
    ) -> Result<Self, TopologyError> {
        let mut process = Self::new(options, inputs, outputs)?;
        for (end, message) in recorded {
            process
                .enqueue_restored(end, message)
                .ok_or(TopologyError::Channel(end))?;
        }
        Ok(process)
    }

    fn enqueue_restored(&mut self, end: ChannelEnd, message: M) -> Option<()> {
        // Restored messages precede every future snapshot.
        let wire = Envelope::Data {
            colour: SnapshotId::default(),
            message,
        };
        match end {
            ChannelEnd::In(from) => {
                let input = self.inputs.get_mut(from)?;
                input.restored += 1;
                input.queue.push_back(wire);
            }
            ChannelEnd::Out(to) => {
                let output = self.outputs.get_mut(to)?;
                output.sent += 1;
                output.queue.push_back(wire);
            }
        }
        Some(())
    }

    /// Processes an input. The resulting actions are in [`outputs`](Self::outputs).
    ///
    /// # Errors
    ///
    /// If the channel does not exist or has ended, its queue is full, or the input violates the
    /// protocol. The input then has no effect.
    #[inline(always)] // Callers pass a known kind of input, so only one arm remains.
    pub fn step(&mut self, now: Time, input: Input<M>) -> Result<(), StepError> {
        self.now = self.now.max(now);
        match input {
            Input::Initiate(id) => self.initiate(id),
            Input::Arrive { from, wire } => self.handle_arrival(from, wire),
            Input::Next(from) => self.deliver_next(from),
            Input::Send { to, message } => self.send(to, message),
            Input::Finish(to) => self.finish(to),
            Input::Transmit(to) => self.transmit(to),
            Input::Tick => {
                self.check_alignment_timeouts();
                Ok(())
            }
            Input::Abort(id) => {
                self.abort(id);
                Ok(())
            }
            Input::Resume(id) => {
                self.resume(id);
                Ok(())
            }
        }
    }

    /// Drains the pending actions, which the caller must execute in order.
    pub fn outputs(&mut self) -> impl Iterator<Item = Output<M>> + use<'_, M> {
        self.pending_actions.drain(..)
    }

    fn initiate(&mut self, id: SnapshotId) -> Result<(), StepError> {
        if id == SnapshotId::default() {
            return Err(StepError::Zero);
        }
        if self.has_seen(id) {
            return Ok(());
        }
        if self.options.protocol == Protocol::LaiYang && id < self.colour {
            // The state may already reflect messages from after a later cut, so this cut would be
            // inconsistent.
            self.decline(id);
        } else if self.options.protocol.is_aligned() && self.awaits_barriers() {
            // Wait for the barriers. If no input delivers a barrier, the state is saved when the
            // last input ends.
            self.register_snapshot(id);
        } else {
            self.start_snapshot(id);
        }
        Ok(())
    }

    /// Returns whether any forward input is still open, and so will deliver a barrier.
    fn awaits_barriers(&self) -> bool {
        self.inputs
            .iter()
            .any(|input| input.edge == Edge::Forward && !input.ended)
    }

    fn handle_arrival(&mut self, from: Channel, wire: Envelope<M>) -> Result<(), StepError> {
        let protocol = self.options.protocol;
        let input = self
            .inputs
            .get_mut(from)
            .ok_or(StepError::NoChannel(from))?;
        if input.closing {
            return Err(StepError::Ended(from));
        }
        match wire {
            Envelope::Marker { id, .. } if id == SnapshotId::default() => {
                return Err(StepError::Zero);
            }
            Envelope::Marker { id, marker } => match marker {
                Marker::Overtaking if protocol.supports_overtaking() => {
                    self.handle_overtaking_marker(from, id);
                }
                Marker::Count(sent) if protocol == Protocol::LaiYang => {
                    return self.handle_count_marker(from, id, sent);
                }
                Marker::InTurn if protocol.supports_in_order_markers() => {
                    if self.cuts.get(&id).is_some_and(|cut| cut.is_unaligned) {
                        // The snapshot has become unaligned, and the messages before this barrier
                        // are already recorded.
                        self.finish_input(from, id);
                    } else {
                        input.check_capacity(from, self.options.queue_max)?;
                        input.queue.push_back(wire);
                        self.start_alignment_timer(id);
                    }
                }
                _ => return Err(StepError::Protocol(from)),
            },
            Envelope::End if protocol == Protocol::LaiYang => {
                return Err(StepError::Protocol(from));
            }
            Envelope::End => {
                input.closing = true;
                input.queue.push_back(wire);
                self.finish_unaligned_input(from);
            }
            Envelope::Data { ref message, .. } => {
                input.check_capacity(from, self.options.queue_max)?;
                if !self.cuts.is_empty() {
                    self.record_arrival(from, message);
                }
                self.inputs[from].queue.push_back(wire);
            }
        }
        Ok(())
    }

    /// Processes the markers at the front of an input queue. Unless the input is then blocked,
    /// delivers one message or the end of the channel.
    fn deliver_next(&mut self, from: Channel) -> Result<(), StepError> {
        if from >= self.inputs.len() {
            return Err(StepError::NoChannel(from));
        }
        while self.is_ready(from) {
            match self.inputs[from].queue.pop_front() {
                Some(Envelope::Marker { id, .. }) => self.handle_barrier(from, id),
                Some(Envelope::Data { colour, message }) => {
                    // Stop after one message. The application must process this message before a
                    // following marker causes its state to be saved.
                    self.deliver(from, colour, message);
                    break;
                }
                Some(Envelope::End) => {
                    self.end_input(from);
                    break;
                }
                None => break,
            }
        }
        Ok(())
    }

    /// Handles the end of an input. Any pending cut is taken before the end is reported, so that
    /// messages that the application sends in response fall after the cut.
    fn end_input(&mut self, from: Channel) {
        self.inputs[from].ended = true;
        self.handle_input_end(from);
        self.pending_actions.push_back(Output::Ended(from));
    }

    fn deliver(&mut self, from: Channel, colour: SnapshotId, message: M) {
        if self.options.protocol == Protocol::LaiYang {
            self.deliver_coloured(from, colour, message);
            return;
        }
        self.record_delivery(from, &message);
        self.pending_actions
            .push_back(Output::Deliver { from, message });
    }

    fn send(&mut self, to: Channel, message: M) -> Result<(), StepError> {
        if let Some(id) = self.stopped
            && !self.options.rules().may_run(self.stopped)
        {
            return Err(StepError::Stopped(id));
        }
        let colour = if self.options.protocol == Protocol::LaiYang {
            self.colour
        } else {
            SnapshotId::default()
        };
        let rules = self.options.rules();
        let output = self.open_output(to)?;
        output.sent += 1;
        rules.enqueue(&mut output.queue, Envelope::Data { colour, message });
        Ok(())
    }

    fn finish(&mut self, to: Channel) -> Result<(), StepError> {
        let output = self.open_output(to)?;
        output.finished = true;
        output.queue.push_back(Envelope::End);
        Ok(())
    }

    fn open_output(&mut self, to: Channel) -> Result<&mut OutputChannel<M>, StepError> {
        let output = self.outputs.get_mut(to).ok_or(StepError::NoChannel(to))?;
        if output.finished {
            return Err(StepError::Ended(to));
        }
        Ok(output)
    }

    fn transmit(&mut self, to: Channel) -> Result<(), StepError> {
        let output = self.outputs.get_mut(to).ok_or(StepError::NoChannel(to))?;
        let Some(wire) = output.queue.pop_front() else {
            return Ok(());
        };
        let marker = match wire {
            Envelope::Marker { id, .. } => Some(id),
            _ => None,
        };
        self.pending_actions
            .push_back(Output::Transmit { to, wire });
        // A snapshot with an alignment timeout stays open until its barriers have been sent.
        if let Some(id) = marker {
            self.complete_if_done(id);
        }
        Ok(())
    }
}

impl<M> Process<M> {
    /// Returns whether [`Input::Next`] has something to do for this input.
    #[must_use]
    pub fn is_ready(&self, from: Channel) -> bool {
        self.options.rules().may_run(self.stopped)
            && self
                .inputs
                .get(from)
                .is_some_and(|input| input.blocked_by.is_none() && !input.queue.is_empty())
    }

    /// Returns whether [`Input::Transmit`] has something to do for this output.
    #[must_use]
    pub fn has_output(&self, to: Channel) -> bool {
        self.queued_output(to) > 0
    }

    /// Returns the length of this input's queue, for credit-based flow control.
    #[must_use]
    pub fn queued_input(&self, from: Channel) -> usize {
        self.inputs.get(from).map_or(0, |input| input.queue.len())
    }

    /// Returns the length of an output queue. The application should pause if the queue grows too
    /// long.
    #[must_use]
    pub fn queued_output(&self, to: Channel) -> usize {
        self.outputs.get(to).map_or(0, |output| output.queue.len())
    }

    /// Returns whether an input is blocked by a barrier.
    #[must_use]
    pub fn is_blocked(&self, from: Channel) -> bool {
        self.inputs
            .get(from)
            .is_some_and(|input| input.blocked_by.is_some())
    }

    /// Returns whether the application was notified of the end of this input.
    #[must_use]
    pub fn has_ended(&self, from: Channel) -> bool {
        self.inputs.get(from).is_some_and(|input| input.ended)
    }

    /// Returns whether the application was notified of the end of every input.
    #[must_use]
    pub fn all_ended(&self) -> bool {
        self.inputs.iter().all(|input| input.ended)
    }

    /// Returns the stop-the-world snapshot in progress, during which the application may neither
    /// receive nor send.
    #[must_use]
    pub fn stopped(&self) -> Option<SnapshotId> {
        self.stopped
    }

    /// Returns the snapshots that are in progress in this process.
    pub fn in_progress(&self) -> impl Iterator<Item = SnapshotId> + '_ {
        self.cuts.keys().copied()
    }

    /// Returns the time at which the next [`Input::Tick`] is due, if any.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.cuts.values().filter_map(|cut| cut.deadline).min()
    }
}

impl<M> InputChannel<M> {
    fn new(edge: Edge) -> Self {
        Self {
            edge,
            queue: VecDeque::new(),
            blocked_by: None,
            closing: false,
            ended: false,
            received: 0,
            restored: 0,
        }
    }

    fn check_capacity(&self, from: Channel, queue_max: usize) -> Result<(), StepError> {
        if self.queue.len() >= queue_max {
            return Err(StepError::Full(from));
        }
        Ok(())
    }
}

impl<M> Default for OutputChannel<M> {
    fn default() -> Self {
        Self {
            queue: VecDeque::new(),
            sent: 0,
            finished: false,
        }
    }
}
