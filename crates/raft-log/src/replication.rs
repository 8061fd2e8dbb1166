//! The leader's side of log replication (section 5.3).

use alloc::vec::Vec;

use crate::error::StepError;
use crate::progress::Mode;
use crate::raft::Raft;
use crate::role::Role;
use crate::rules::Rules;
use crate::{Body, Entries, Entry, Index, NodeId, Position, SnapshotId};

impl Raft {
    pub(crate) fn step_leader(&mut self, from: NodeId, body: &Body) -> Result<(), StepError> {
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else {
            return Ok(());
        };
        let Some(progress) = leader.followers.get_mut(from) else {
            return Ok(());
        };
        progress.active = true;
        match *body {
            Body::Appended { index } | Body::Regained { index, .. } if index > last => {
                return Err(StepError::NeverSent(index));
            }
            // By the Log Matching Property, all of the follower's restored entries match if its
            // last entry matches.
            Body::Regained { last, .. } if self.log.has(last) => {
                self.handle_appended(from, last.index);
            }
            Body::Appended { index } | Body::Regained { index, .. } => {
                self.handle_appended(from, index);
            }
            Body::Rejected { prev, hint, lost } => self.handle_rejected(from, prev, hint, lost),
            Body::HeartbeatAck { round } => self.handle_heartbeat_ack(from, round),
            Body::ChunkAck { of, offset } => self.handle_chunk_ack(from, of, offset),
            _ => {}
        }
        Ok(())
    }

    fn handle_appended(&mut self, from: NodeId, index: Index) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(from) else {
            return;
        };
        let has_advanced = index > progress.matched;
        progress.record_ack(index);
        let caught_up = match &progress.mode {
            Mode::Probe { .. } => true,
            Mode::Replicate => false,
            // The follower has installed the files of an earlier snapshot, so it may now be able to
            // catch up from the log. A snapshot without data also keeps its state elsewhere.
            Mode::Snapshot { snapshot, .. }
                if has_advanced && (snapshot.is_manifest() || snapshot.data().is_empty()) =>
            {
                true
            }
            Mode::Snapshot { snapshot, .. } => index >= snapshot.last().index,
        };
        if caught_up {
            progress.replicate();
        }
        if index <= self.commit || !self.advance_commit() {
            self.replicate(from, false);
        }
        self.continue_transfer(from);
    }

    fn handle_rejected(&mut self, from: NodeId, prev: Index, hint: Position, lost: bool) {
        let probe_index = self.log.find_conflict_by_term(hint.index, hint.term).index;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(from) else {
            return;
        };
        // The match index can decrease only here, after the follower's disk lost entries.
        let rules = self.options.rules();
        progress.matched = rules.matched_after_rejection(progress.matched, lost, hint);
        progress.has_gap |= lost;
        // Ignore a rejection that does not answer the current probe, or that a later
        // acknowledgement has superseded.
        let stale = match progress.mode {
            Mode::Probe { .. } => progress.next != prev.saturating_add(1),
            Mode::Replicate => prev <= progress.matched,
            Mode::Snapshot { .. } => true,
        };
        if stale && !lost {
            return;
        }
        // The term of an archived entry cannot be checked in memory. Probe at the follower's hint,
        // and fall back to the snapshot if that probe is rejected too.
        let only_on_disk =
            hint.index < self.log.base().index && self.archive_start <= hint.index.max(1);
        // A follower whose log ends before the first archived entry needs the snapshot. Probing
        // backwards would first read the whole archive, one entry per round trip.
        let before_archive =
            hint.index < self.archive_start && self.archive_start <= self.log.base().index;
        let probe_index = if (only_on_disk || before_archive) && hint.index < prev {
            hint.index
        } else {
            progress.needs_snapshot = only_on_disk;
            probe_index
        };
        progress.probe(probe_index.min(prev.saturating_sub(1)) + 1);
        self.replicate(from, true);
    }

    fn handle_chunk_ack(&mut self, from: NodeId, of: SnapshotId, acked_bytes: u64) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(from) else {
            return;
        };
        let Mode::Snapshot { snapshot, offset } = &mut progress.mode else {
            return;
        };
        if snapshot.id() != of || acked_bytes > of.size {
            return;
        }
        progress.acked_bytes = acked_bytes;
        // Send the next chunk only if the acknowledgement shows progress. Otherwise each
        // acknowledgement of a duplicate chunk would start an additional stream of chunks.
        if acked_bytes > *offset {
            *offset = acked_bytes;
            if acked_bytes < of.size {
                self.send_chunk(from);
            } else {
                // All chunks have arrived. The follower sends `Appended` once the snapshot is
                // durable.
                progress.chunk_sent_round = leader.round;
            }
        }
    }

    /// Sends the commit index and any new entries to all followers, as far as flow control allows.
    pub(crate) fn replicate_to_all(&mut self) {
        self.replicate_to_each(true);
    }

    pub(crate) fn replicate_to_each(&mut self, allow_empty: bool) {
        let mut slot = 0;
        while let Some(id) = self.follower(slot) {
            self.replicate(id, allow_empty);
            slot += 1;
        }
    }

    fn follower(&self, slot: usize) -> Option<NodeId> {
        match &self.role {
            Role::Leader(leader) => leader.followers.id_at(slot),
            _ => None,
        }
    }

    /// Sends new entries to follower `to`, as far as flow control allows. If `allow_empty` is set,
    /// sends an append even if there are no new entries.
    pub(crate) fn replicate(&mut self, to: NodeId, allow_empty: bool) {
        let mut allow_empty = allow_empty;
        while self.send_append(to, allow_empty, false) {
            allow_empty = false;
        }
    }

    /// Sends at most one append. If there are no new entries, the append is sent only if
    /// `allow_empty` is set. Returns whether there may be more entries to send.
    pub(crate) fn send_append(
        &mut self,
        to: NodeId,
        allow_empty: bool,
        ignore_pause: bool,
    ) -> bool {
        let is_witness = self.log.membership().is_witness(to);
        // Send a witness only the entries that are durable on the leader. If a crash left the
        // witness with the only copy of an entry, it might be impossible to elect a leader.
        let last = if is_witness {
            self.log.durable()
        } else {
            self.log.last().index
        };
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        let Some(progress) = leader.followers.get_mut(to) else {
            return false;
        };
        let paused = progress.is_paused(&self.options);
        if paused && !ignore_pause || !allow_empty && progress.next > last {
            return false;
        }
        let prev = progress.next - 1;
        let Some(term) = self.log.term(prev) else {
            // The previous entry was compacted: use the archive, or else the snapshot (section 7).
            if self.request_entries(to, prev) {
                return false;
            }
            self.begin_snapshot(to, is_witness);
            return false;
        };
        let entries = if paused {
            Entries::default()
        } else {
            let bytes = progress.append_bytes(&self.options);
            self.log.slice(progress.next, last, bytes)
        };
        let sent_last = self.send_entries(to, Position { term, index: prev }, entries);
        sent_last > prev && sent_last < last
    }

    /// Sends `entries`, which follow `prev`. Returns the index of the last entry sent, or
    /// `prev.index` if there are no entries.
    pub(crate) fn send_entries(
        &mut self,
        to: NodeId,
        prev: Position,
        mut entries: Entries,
    ) -> Index {
        if self.log.membership().is_witness(to) {
            for entry in &mut entries.0 {
                *entry = entry.without_command();
            }
        }
        let sent_last = entries.last().map_or(prev.index, |entry| entry.at.index);
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.followers.get_mut(to)
        {
            progress.record_sent(sent_last, entries.iter().map(Entry::size).sum());
            progress.has_unsent_commit = false;
        }
        let body = Body::Append {
            prev,
            commit: self.commit,
            entries,
        };
        self.send(to, body);
        sent_last
    }

    /// Starts sending the snapshot to a follower that needs entries that are no longer available.
    fn begin_snapshot(&mut self, to: NodeId, is_witness: bool) {
        let snapshot = self.log.snapshot();
        let snapshot = if is_witness {
            snapshot.without_data()
        } else {
            snapshot.clone()
        };
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.followers.get_mut(to)
        {
            progress.mode = Mode::Snapshot {
                snapshot,
                offset: 0,
            };
            progress.acked_bytes = 0;
            progress.needs_snapshot = false;
        }
        self.send_chunk(to);
    }

    /// Restarts the snapshot transfer to follower `to` with the latest snapshot, if the follower is
    /// receiving an older one.
    pub fn restart_snapshot(&mut self, to: NodeId) {
        let latest = self.log.snapshot().id();
        let is_outdated = self.progress().any(|(node, progress)| {
            let Mode::Snapshot { snapshot, .. } = &progress.mode else {
                return false;
            };
            node == to && snapshot.id() != latest
        });
        if is_outdated {
            self.begin_snapshot(to, self.log.membership().is_witness(to));
        }
    }

    /// Switches transfers to the new snapshot after a compaction, if they might otherwise never
    /// finish. This applies if the old snapshot is too large for followers to accept, or refers to
    /// files that may now be removed.
    pub(crate) fn replace_unusable_snapshots(&mut self) {
        let limit = self.options.snapshot_bytes;
        let unusable = self.progress().filter(|(_, progress)| {
            matches!(&progress.mode, Mode::Snapshot { snapshot, .. }
                if snapshot.is_manifest() || snapshot.id().size > limit)
        });
        for to in unusable.map(|(to, _)| to).collect::<Vec<_>>() {
            self.begin_snapshot(to, false);
        }
    }

    /// Sends the next chunk of the snapshot.
    pub(crate) fn send_chunk(&mut self, to: NodeId) {
        let limit = self.options.chunk_bytes;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(to) else {
            return;
        };
        if let Mode::Snapshot { snapshot, offset } = &progress.mode {
            progress.chunk_sent_round = leader.round;
            let body = Body::Chunk {
                of: snapshot.id(),
                membership: snapshot.membership().clone(),
                offset: *offset,
                bytes: snapshot.chunk(*offset, limit),
            };
            self.send(to, body);
        }
    }

    /// Commits entries that a majority has on disk, if they belong to this term (section 5.4.2).
    /// Returns whether the commit index has advanced.
    pub(crate) fn advance_commit(&mut self) -> bool {
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        // The leader writes in parallel with replication, so it counts towards the quorum only up
        // to its durable index (Ongaro 2014, section 10.2.1).
        let durable_index = self.log.durable();
        let matched = |id| {
            if id == self.options.id {
                durable_index
            } else {
                leader.followers.get(id).map_or(0, |p| p.matched)
            }
        };
        let (rules, term) = (self.options.rules(), self.hard_state.term);
        let quorum_index = rules.replicated_index(self.log.membership(), matched);
        if quorum_index <= self.commit || !rules.may_commit(&self.log, quorum_index, term) {
            return false;
        }
        // Only this leader's own entries were added to `uncommitted_bytes`.
        for index in (self.commit + 1).max(leader.first)..=quorum_index {
            let size = self.log.entry(index).map_or(0, Entry::size);
            leader.uncommitted_bytes = leader.uncommitted_bytes.saturating_sub(size);
        }
        self.commit = quorum_index;
        for progress in leader.followers.iter_mut() {
            progress.has_unsent_commit = true;
        }
        self.advance_membership_change();
        self.begin_reads();
        true
    }

    /// Sends the commit index to each follower that has not yet received it with an append.
    pub(crate) fn broadcast_commit(&mut self) {
        let (last, index) = (self.log.last(), self.commit);
        let mut slot = 0;
        while let Some(id) = self.follower(slot) {
            slot += 1;
            let Role::Leader(leader) = &mut self.role else {
                return;
            };
            let Some(progress) = leader.followers.get_mut(id) else {
                return;
            };
            if !progress.has_unsent_commit {
                continue;
            }
            if matches!(progress.mode, Mode::Replicate) && progress.next > last.index {
                progress.has_unsent_commit = false;
                self.send(id, Body::Committed { last, index });
            } else {
                // A paused follower receives the commit index with a later append.
                self.replicate(id, true);
            }
        }
    }

    /// Sends heartbeats, and checks that a majority and the disk still respond.
    pub(crate) fn tick_leader(&mut self) {
        let (timeout, disk_timeout) = (self.options.election_timeout, self.adaptive_timeout());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        // The leader steps down if a write has stalled; the timeout allows for a slow disk.
        let is_disk_stalled = self
            .pending_writes
            .front()
            .is_some_and(|(_, since)| self.now.saturating_sub(*since) > disk_timeout);
        if leader
            .transfer
            .as_ref()
            .is_some_and(|transfer| self.now >= transfer.deadline)
        {
            leader.transfer = None;
        }
        // A partitioned leader steps down, so that its clients look for the new one (Ongaro 2014,
        // section 6.2).
        if self.options.check_quorum && (is_disk_stalled || self.now >= leader.quorum_deadline) {
            leader.quorum_deadline = self.now.saturating_add(timeout);
            let is_active = |id| {
                id == self.options.id
                    || leader
                        .followers
                        .get(id)
                        .is_some_and(|progress| progress.active)
            };
            if is_disk_stalled || !self.log.membership().has_quorum(is_active) {
                return self.become_follower(self.hard_state.term, None);
            }
            let all = leader.followers.iter_mut();
            all.for_each(|progress| progress.active = false);
        }
        if self.now >= leader.heartbeat_deadline {
            self.broadcast_heartbeat();
        }
    }

    fn handle_heartbeat_ack(&mut self, from: NodeId, round: u64) {
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(from) else {
            return;
        };
        // Ignore an acknowledgement of a heartbeat that has not been sent yet, because it would
        // confirm future reads.
        if round <= leader.round {
            progress.acked_round = progress.acked_round.max(round);
        }
        progress.allow_probe();
        let probing = matches!(progress.mode, Mode::Probe { .. });
        let behind = probing || progress.matched < last;
        if let Mode::Snapshot { offset, .. } = &mut progress.mode {
            // The follower acknowledged a heartbeat sent after the chunk, so assume that the chunk
            // or its acknowledgement was lost.
            if round > progress.chunk_sent_round {
                *offset = progress.acked_bytes;
                self.send_chunk(from);
            }
        } else if behind {
            // The response to this append shows which messages were lost.
            self.send_append(from, true, true);
        }
        self.confirm_rounds();
    }
}
