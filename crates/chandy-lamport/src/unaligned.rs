//! Unaligned snapshots: markers overtake queued messages, which are recorded as channel state
//! (Flink's unaligned checkpoints).

use alloc::vec::Vec;

use crate::cut::{is_marker_of, leading_marker_count};
use crate::rules::Rules;
use crate::{Channel, ChannelEnd, Envelope, Marker, Output, Process, Protocol, SnapshotId};

impl Protocol {
    pub(crate) fn supports_overtaking(self) -> bool {
        self.is_unaligned() || matches!(self, Self::AlignedWithTimeout { .. })
    }

    pub(crate) fn supports_in_order_markers(self) -> bool {
        self == Self::ChandyLamport || self.is_aligned()
    }
}

impl<M: Clone> Process<M> {
    /// Processes an overtaking marker on arrival, ahead of the messages queued at its input.
    pub(crate) fn handle_overtaking_marker(&mut self, from: Channel, id: SnapshotId) {
        if !self.has_seen(id) {
            if self.options.protocol.is_unaligned() {
                self.start_snapshot(id);
            } else {
                self.register_snapshot(id);
            }
        }
        let Some(cut) = self.cuts.get(&id) else {
            return;
        };
        if !cut.is_unaligned {
            self.switch_to_unaligned(id);
        }
        self.finish_input(from, id);
    }

    /// Switches the snapshot to unaligned mode. Downstream processes switch too when they receive
    /// its overtaking markers.
    pub(crate) fn switch_to_unaligned(&mut self, id: SnapshotId) {
        // Earlier snapshots switch first, so that states are taken and markers sent in order.
        while let Some((&earlier, _)) = self.cuts.range(..id).find(|(_, cut)| !cut.is_unaligned) {
            self.switch_to_unaligned(earlier);
        }
        let cut = self.cuts.entry(id).or_default();
        cut.is_unaligned = true;
        cut.deadline = None;
        let is_state_taken = cut.is_state_taken;
        // Only the pending inputs need recording. An input whose barrier has been processed holds
        // only messages from after the cut.
        let pending_inputs: Vec<_> = cut.pending_inputs.iter().copied().collect();
        if is_state_taken {
            self.promote_queued_barriers(id);
        } else {
            self.take_state(id);
        }
        for from in pending_inputs {
            self.record_input_queue(id, from);
        }
        self.unblock(id);
        self.complete_if_done(id);
    }

    /// Moves the snapshot's unsent barriers ahead of the queued messages, which are recorded. They
    /// stay behind the markers of earlier snapshots.
    fn promote_queued_barriers(&mut self, id: SnapshotId) {
        for to in 0..self.outputs.len() {
            let queue = &self.outputs[to].queue;
            if let Some(position) = queue.iter().position(|envelope| is_marker_of(envelope, id)) {
                self.record_output_queue(id, to);
                let queue = &mut self.outputs[to].queue;
                queue.remove(position);
                let marker = Marker::Overtaking;
                queue.insert(leading_marker_count(queue), Envelope::Marker { id, marker });
            }
        }
    }

    /// Records the messages that the marker overtakes at an output.
    pub(crate) fn record_output_queue(&mut self, id: SnapshotId, to: Channel) {
        let queue = &self.outputs[to].queue;
        let count = self.options.rules().overtaken_at_output(queue, id);
        let queue = queue.iter().take(count);
        let recorded = queue.filter_map(|envelope| record(id, ChannelEnd::Out(to), envelope));
        self.pending_actions.extend(recorded);
    }

    /// Records the messages queued at an input. If the snapshot's marker is in the queue, only the
    /// messages ahead of it are recorded.
    fn record_input_queue(&mut self, id: SnapshotId, from: Channel) {
        let queue = &mut self.inputs[from].queue;
        let position = queue.iter().position(|envelope| is_marker_of(envelope, id));
        let ends = matches!(queue.back(), Some(Envelope::End));
        let (rules, protocol) = (self.options.rules(), self.options.protocol);
        let before = queue
            .iter()
            .take(rules.overtaken_at_input(queue, id, protocol));
        let recorded = before.filter_map(|envelope| record(id, ChannelEnd::In(from), envelope));
        self.pending_actions.extend(recorded);
        if let Some(position) = position {
            queue.remove(position);
        }
        // No more messages from before the cut can arrive on this input.
        if (position.is_some() || ends)
            && let Some(cut) = self.cuts.get_mut(&id)
        {
            cut.pending_inputs.remove(&from);
        }
    }

    /// Records an arriving message for each unaligned snapshot that still awaits a marker on this
    /// input.
    pub(crate) fn record_arrival(&mut self, from: Channel, message: &M) {
        for (&id, cut) in &self.cuts {
            if self.options.rules().records_arrival(cut, from) {
                self.pending_actions.push_back(Output::Record {
                    id,
                    place: ChannelEnd::In(from),
                    message: message.clone(),
                });
            }
        }
    }

    /// Stops recording an input for all unaligned snapshots. Called when the end of the channel
    /// arrives, because no marker will follow.
    pub(crate) fn finish_unaligned_input(&mut self, from: Channel) {
        let overtaking = self.cuts.iter().filter(|(_, cut)| cut.is_unaligned);
        let ids: Vec<_> = overtaking.map(|(&id, _)| id).collect();
        for id in ids {
            self.finish_input(from, id);
        }
    }

    /// Switches snapshots whose alignment has timed out to unaligned mode.
    pub(crate) fn check_alignment_timeouts(&mut self) {
        let due = |deadline: Option<u64>| deadline.is_some_and(|deadline| deadline <= self.now);
        let expired = self.cuts.iter().filter(|(_, cut)| due(cut.deadline));
        let ids: Vec<_> = expired.map(|(&id, _)| id).collect();
        for id in ids {
            if self.cuts.contains_key(&id) {
                self.switch_to_unaligned(id);
            }
        }
    }
}

fn record<M: Clone>(id: SnapshotId, end: ChannelEnd, envelope: &Envelope<M>) -> Option<Output<M>> {
    match envelope {
        Envelope::Data { message, .. } => Some(Output::Record {
            id,
            place: end,
            message: message.clone(),
        }),
        _ => None,
    }
}
