//! Snapshots over non-FIFO channels (Lai and Yang 1987). Each message carries a *colour*: the ID of
//! its sender's latest snapshot. Counters detect when all messages from before the cut have arrived
//! (Mattern 1993, section 4).

use crate::error::StepError;
use crate::rules::Rules;
use crate::{Channel, ChannelEnd, Output, Process, SnapshotId};

impl<M: Clone> Process<M> {
    /// Delivers a message, after taking the snapshot that its colour may name.
    pub(crate) fn deliver_coloured(&mut self, from: Channel, colour: SnapshotId, message: M) {
        let rules = self.options.rules();
        if rules.forces_snapshot(colour, self.colour) && !self.has_seen(colour) {
            self.start_snapshot(colour);
        }
        self.colour = self.colour.max(colour);
        self.inputs[from].received += 1;
        for (&id, cut) in &mut self.cuts {
            // The sender's marker counts the messages that it has sent before its cut.
            if colour < id
                && let Some(count) = cut.counts.get_mut(&from)
            {
                count.received += 1;
            }
            if rules.records_colour(colour, id) {
                self.pending_actions.push_back(Output::Record {
                    id,
                    place: ChannelEnd::In(from),
                    message: message.clone(),
                });
            }
        }
        self.finish_input_if_drained(from);
        self.pending_actions
            .push_back(Output::Deliver { from, message });
    }

    /// Processes a marker that announces how many messages the sender sent before its cut.
    pub(crate) fn handle_count_marker(
        &mut self,
        from: Channel,
        id: SnapshotId,
        sent: u64,
    ) -> Result<(), StepError> {
        let input = &self.inputs[from];
        // Restored messages count as received here, but the restarted sender never sent them.
        let sent = sent.saturating_add(input.restored);
        let cut = self.cuts.get(&id);
        let count = cut.and_then(|cut| cut.counts.get(&from));
        let received = count.map_or(input.received, |count| count.received);
        if self.finished.contains(id) && cut.is_none() {
            return Ok(());
        }
        if cut.is_none() && id < self.colour {
            // The state may already reflect messages from after a later cut, so this cut would be
            // inconsistent.
            self.decline(id);
            return Ok(());
        }
        if !self.options.rules().is_count_possible(sent, received) {
            return Err(StepError::Count {
                from,
                sent,
                received,
            });
        }
        if cut.is_none() {
            self.start_snapshot(id);
        }
        if let Some(cut) = self.cuts.get_mut(&id) {
            cut.counts.entry(from).or_default().sent = Some(sent);
        }
        self.finish_input_if_drained(from);
        Ok(())
    }

    fn finish_input_if_drained(&mut self, from: Channel) {
        let rules = self.options.rules();
        let ids: alloc::vec::Vec<_> = self.cuts.keys().copied().collect();
        for id in ids {
            let counts = self.cuts.get(&id).and_then(|cut| cut.counts.get(&from));
            if counts.is_some_and(|&count| rules.is_drained(count)) {
                self.finish_input(from, id);
            }
        }
    }
}
