//! Handles markers that stay in order with the messages. Implements Chandy and Lamport's
//! marker-receiving rule, and barrier alignment (Carbone et al. 2015).

use crate::rules::Rules;
use crate::{Channel, Process, Protocol, SnapshotId};

impl<M: Clone> Process<M> {
    /// Starts the alignment timer when a barrier is enqueued, so that the time that the barrier
    /// spends in the queue counts towards the timeout.
    pub(crate) fn start_alignment_timer(&mut self, id: SnapshotId) {
        let timed = matches!(self.options.protocol, Protocol::AlignedWithTimeout { .. });
        if timed && !self.has_seen(id) {
            self.register_snapshot(id);
        }
    }

    /// Processes a barrier that has reached the front of its input queue.
    pub(crate) fn handle_barrier(&mut self, from: Channel, id: SnapshotId) {
        // A late barrier of an aborted or declined snapshot must not restart it.
        if self.finished.contains(id) && !self.cuts.contains_key(&id) {
            return;
        }
        if self.options.protocol.is_aligned() {
            self.align(from, id);
            return;
        }
        // Marker-receiving rule: the process saves its state when the first marker arrives, and
        // stops recording a channel when that channel's marker arrives.
        if !self.cuts.contains_key(&id) {
            self.start_snapshot(id);
        }
        self.finish_input(from, id);
    }

    fn align(&mut self, from: Channel, id: SnapshotId) {
        self.decline_skipped(from, id);
        if !self.cuts.contains_key(&id) {
            self.register_snapshot(id);
        }
        if let Some(cut) = self.cuts.get_mut(&id) {
            cut.pending_inputs.remove(&from);
            if self.options.rules().blocks_input(cut) {
                self.inputs[from].blocked_by = Some(id);
            }
        }
        self.take_state_if_aligned(id);
    }

    /// Declines older snapshots that are still waiting for a barrier on input `from`. Barriers
    /// arrive in order, so the older barriers will never come.
    fn decline_skipped(&mut self, from: Channel, id: SnapshotId) {
        while let Some(skipped) = self
            .cuts
            .range(..id)
            .find(|(_, cut)| !cut.is_state_taken && cut.pending_inputs.contains(&from))
            .map(|(&skipped, _)| skipped)
        {
            self.decline(skipped);
        }
    }

    fn take_state_if_aligned(&mut self, id: SnapshotId) {
        let Some(cut) = self.cuts.get(&id) else {
            return;
        };
        let rules = self.options.rules();
        let blocks_alignment = |&from: &Channel| rules.awaits_barrier(self.inputs[from].edge);
        if !cut.is_state_taken && !cut.pending_inputs.iter().any(blocks_alignment) {
            self.take_state(id);
            self.unblock(id);
        }
        self.complete_if_done(id);
    }

    /// Handles the end of an input as if a marker had arrived on it for every snapshot in progress.
    pub(crate) fn handle_input_end(&mut self, from: Channel) {
        let pending_inputs = self
            .cuts
            .iter()
            .filter(|(_, cut)| cut.pending_inputs.contains(&from));
        let ids: alloc::vec::Vec<_> = pending_inputs.map(|(&id, _)| id).collect();
        for id in ids {
            if let Some(cut) = self.cuts.get_mut(&id) {
                cut.pending_inputs.remove(&from);
            }
            if self.options.protocol.is_aligned() {
                self.take_state_if_aligned(id);
            } else {
                self.complete_if_done(id);
            }
        }
    }
}
