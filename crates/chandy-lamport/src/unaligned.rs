//! Markers that overtake messages, which are then recorded.

use alloc::vec::Vec;

use crate::cut::is_marker_of;
use crate::mutation::broken;
use crate::{Channel, ChannelEnd, Envelope, Marker, Output, Process, Protocol, SnapshotId};

impl Protocol {
    pub(crate) fn supports_overtaking(self) -> bool {
        self.overtakes() || matches!(self, Self::AlignedWithTimeout { .. })
    }

    pub(crate) fn supports_in_order_markers(self) -> bool {
        self == Self::ChandyLamport || self.aligns()
    }
}

impl<M: Clone> Process<M> {
    /// A marker has overtaken all messages in the queue of its input.
    pub(crate) fn overtaken(&mut self, from: Channel, id: SnapshotId) {
        if !self.known(id) {
            if self.options.protocol.overtakes() {
                self.begin(id);
            } else {
                self.open(id);
            }
        }
        let Some(cut) = self.cuts.get(&id) else {
            return;
        };
        if !cut.overtakes {
            self.overtake(id);
        }
        self.input_done(from, id);
    }

    /// From now on the markers of this snapshot overtake: here, and in all downstream processes.
    pub(crate) fn overtake(&mut self, id: SnapshotId) {
        let cut = self.cuts.entry(id).or_default();
        cut.overtakes = true;
        cut.deadline = None;
        let taken = cut.taken;
        let waiting: Vec<_> = cut.waiting.iter().copied().collect();
        if taken {
            self.overtake_late(id);
        } else {
            self.take(id);
        }
        for from in waiting {
            self.pass_input_queue(id, from);
        }
        self.unblock(id);
        self.complete_if_done(id);
    }

    /// Moves barriers that still wait at the outputs to the front.
    fn overtake_late(&mut self, id: SnapshotId) {
        for to in 0..self.outputs.len() {
            let queue = &self.outputs[to].queue;
            if let Some(place) = queue.iter().position(|wire| is_marker_of(wire, id)) {
                self.record_output(id, to, place);
                let queue = &mut self.outputs[to].queue;
                queue.remove(place);
                queue.push_front(Envelope::Marker {
                    id,
                    marker: Marker::Overtaking,
                });
            }
        }
    }

    /// Records the messages that the marker overtakes at an output.
    pub(crate) fn pass_output_queue(&mut self, id: SnapshotId, to: Channel) {
        self.record_output(id, to, self.outputs[to].queue.len());
    }

    fn record_output(&mut self, id: SnapshotId, to: Channel, count: usize) {
        if broken!(self.options, ForgetOutputQueues) {
            return;
        }
        let queue = self.outputs[to].queue.iter().take(count);
        let recorded = queue.filter_map(|wire| record(id, ChannelEnd::Out(to), wire));
        self.pending_actions.extend(recorded);
    }

    /// Records the messages at an input before its marker, which may be in the same queue.
    fn pass_input_queue(&mut self, id: SnapshotId, from: Channel) {
        let queue = &mut self.inputs[from].queue;
        let place = queue.iter().position(|wire| is_marker_of(wire, id));
        let count = place.unwrap_or(queue.len());
        let ends = matches!(queue.back(), Some(Envelope::End));
        let timed = matches!(self.options.protocol, Protocol::AlignedWithTimeout { .. });
        let forget = broken!(self.options, ForgetInputQueues)
            || (timed && broken!(self.options, ForgetQueuesAtTimeout));
        if !forget {
            let before = queue.iter().take(count);
            let recorded = before.filter_map(|wire| record(id, ChannelEnd::In(from), wire));
            self.pending_actions.extend(recorded);
        }
        if let Some(place) = place {
            queue.remove(place);
        }
        if (place.is_some() || ends)
            && let Some(cut) = self.cuts.get_mut(&id)
        {
            cut.waiting.remove(&from);
        }
    }

    /// Records a message that arrives at an input before its marker.
    pub(crate) fn record_arrival(&mut self, from: Channel, message: &M) {
        if broken!(self.options, ForgetArrivals) {
            return;
        }
        for (&id, cut) in &self.cuts {
            if cut.overtakes && cut.waiting.contains(&from) {
                self.pending_actions.push_back(Output::Record {
                    id,
                    place: ChannelEnd::In(from),
                    message: message.clone(),
                });
            }
        }
    }

    /// The end of a channel has arrived in its queue: there will be no marker.
    pub(crate) fn end_arrived(&mut self, from: Channel) {
        let overtaking = self.cuts.iter().filter(|(_, cut)| cut.overtakes);
        let ids: Vec<_> = overtaking.map(|(&id, _)| id).collect();
        for id in ids {
            self.input_done(from, id);
        }
    }

    /// Barriers that have waited too long begin to overtake.
    pub(crate) fn time_out(&mut self) {
        let due = |deadline: Option<u64>| deadline.is_some_and(|deadline| deadline <= self.now);
        let late = self.cuts.iter().filter(|(_, cut)| due(cut.deadline));
        let ids: Vec<_> = late.map(|(&id, _)| id).collect();
        for id in ids {
            if self.cuts.contains_key(&id) {
                self.overtake(id);
            }
        }
    }
}

fn record<M: Clone>(id: SnapshotId, place: ChannelEnd, wire: &Envelope<M>) -> Option<Output<M>> {
    match wire {
        Envelope::Data { message, .. } => Some(Output::Record {
            id,
            place,
            message: message.clone(),
        }),
        _ => None,
    }
}
