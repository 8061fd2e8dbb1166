//! The messages of a leader, and how it processes the answers (section 5.3).

use alloc::vec::Vec;

use crate::mutation::broken;
use crate::progress::Mode;
use crate::raft::Raft;
use crate::role::Role;
use crate::{Body, Entries, Entry, Index, NodeId, Position, SnapshotId, StepError};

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
        progress.arrived(index);
        let caught_up = match &progress.mode {
            Mode::Probe { .. } => true,
            Mode::Replicate => false,
            // The follower has installed the files of an earlier snapshot, so entries may be enough
            // now.
            Mode::Snapshot { snapshot, .. } if has_advanced && snapshot.is_manifest() => true,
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
        let agreed = self.log.find_conflict_by_term(hint.index, hint.term).index;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(from) else {
            return;
        };
        if lost {
            progress.matched = 0;
            progress.has_gap = true;
        }
        if broken!(self.options, MatchedFromRejection) {
            progress.matched = progress.matched.max(hint.index);
        }
        let stale = match progress.mode {
            Mode::Probe { .. } => progress.next != prev.saturating_add(1),
            Mode::Replicate => prev <= progress.matched,
            Mode::Snapshot { .. } => true,
        };
        if stale && !lost {
            return;
        }
        // The entries there are only on disk: the end of the follower's own log is the best guess,
        // and if it is wrong a snapshot is sent.
        let only_on_disk = hint.index < self.log.base().index && self.archive <= hint.index.max(1);
        // A log that ends before the archive needs the snapshot. Probing backwards would read the
        // whole archive first, one entry per round trip.
        let before_archive = hint.index < self.archive && self.archive <= self.log.base().index;
        let agreed = if (only_on_disk || before_archive) && hint.index < prev {
            hint.index
        } else {
            progress.needs_snapshot = only_on_disk;
            agreed
        };
        progress.probe(agreed.min(prev.saturating_sub(1)) + 1);
        self.replicate(from, true);
    }

    fn handle_chunk_ack(&mut self, from: NodeId, of: SnapshotId, arrived: u64) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(from) else {
            return;
        };
        let Mode::Snapshot { snapshot, offset } = &mut progress.mode else {
            return;
        };
        if snapshot.id() != of || arrived > of.size {
            return;
        }
        progress.arrived = arrived;
        // Only progress triggers the next chunk: otherwise the answers to a repeated chunk would
        // each start another sequence of chunks.
        if arrived > *offset {
            *offset = arrived;
            if arrived < of.size {
                self.send_chunk(from);
            } else {
                // The follower acknowledges once the whole snapshot is on its disk.
                progress.chunk_after = leader.round;
            }
        }
    }

    /// Sends entries to all followers as far as the limits allow, and the new commit index.
    pub(crate) fn replicate_to_all(&mut self) {
        self.replicate_to_each(true);
    }

    pub(crate) fn replicate_to_each(&mut self, even_empty: bool) {
        let mut place = 0;
        while let Some(id) = self.follower(place) {
            self.replicate(id, even_empty);
            place += 1;
        }
    }

    fn follower(&self, place: usize) -> Option<NodeId> {
        match &self.role {
            Role::Leader(leader) => leader.followers.name(place),
            _ => None,
        }
    }

    /// Sends new entries; with `even_empty` at least one message if the limits allow it.
    pub(crate) fn replicate(&mut self, to: NodeId, even_empty: bool) {
        let mut even_empty = even_empty;
        while self.send_append(to, even_empty, false) {
            even_empty = false;
        }
    }

    /// Sends one message with entries, or without any if `even_empty`. Returns whether there may be
    /// more to send.
    pub(crate) fn send_append(&mut self, to: NodeId, even_empty: bool, even_paused: bool) -> bool {
        let withhold = self.log.membership().is_witness(to);
        // A witness must not be the only server with an entry: then no server could lead.
        let last = if withhold {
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
        if paused && !even_paused || !even_empty && progress.next > last {
            return false;
        }
        let prev = progress.next - 1;
        let Some(term) = self.log.term(prev) else {
            if self.request_entries(to, prev) {
                return false;
            }
            self.begin_snapshot(to, withhold);
            return false;
        };
        let entries = if paused {
            Entries::new()
        } else {
            let bytes = progress.append_bytes(&self.options);
            self.log.slice(progress.next, last, bytes)
        };
        let sent_last = self.send_entries(to, Position { term, index: prev }, entries);
        sent_last > prev && sent_last < last
    }

    /// Sends entries that follow `prev`. Returns the last one that the follower will then have.
    pub(crate) fn send_entries(
        &mut self,
        to: NodeId,
        prev: Position,
        mut entries: Entries,
    ) -> Index {
        if self.log.membership().is_witness(to) {
            entries
                .iter_mut()
                .for_each(|entry| *entry = entry.without_command());
        }
        let sent_last = entries.last().map_or(prev.index, |entry| entry.at.index);
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.followers.get_mut(to)
        {
            progress.sent(sent_last, entries.iter().map(Entry::size).sum());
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

    /// Starts to send a snapshot, as the entries that a follower needs are no longer available.
    fn begin_snapshot(&mut self, to: NodeId, withhold: bool) {
        let snapshot = self.log.snapshot();
        let snapshot = if withhold {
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
            progress.arrived = 0;
            progress.needs_snapshot = false;
        }
        self.send_chunk(to);
    }

    /// If `to` is receiving an earlier snapshot, sends it the latest one instead.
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

    /// After a compaction, switches to the new snapshot where the old one could never arrive: it is
    /// too large, or its files may be removed.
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
            progress.chunk_after = leader.round;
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
        let own = self.log.durable();
        let matched = |id| {
            if id == self.options.id {
                own
            } else {
                leader.followers.get(id).map_or(0, |p| p.matched)
            }
        };
        let membership = self.log.membership();
        let mut reached = membership.reached(matched);
        if broken!(self.options, CommitWithoutMajority) {
            reached = membership
                .members()
                .into_iter()
                .map(matched)
                .max()
                .unwrap_or(0);
        }
        if broken!(self.options, JointCountsNewOnly) {
            reached = membership.leave().reached(matched);
        }
        let own_term =
            self.log.term(reached) == Some(self.hard.term) || broken!(self.options, CommitOldTerm);
        if reached <= self.commit || !own_term {
            return false;
        }
        for index in (self.commit + 1).max(leader.first)..=reached {
            let size = self.log.entry(index).map_or(0, Entry::size);
            leader.uncommitted_bytes = leader.uncommitted_bytes.saturating_sub(size);
        }
        self.commit = reached;
        for progress in leader.followers.iter_mut() {
            progress.has_unsent_commit = true;
        }
        self.continue_change();
        self.begin_reads();
        true
    }

    /// Sends the new commit index to followers that were not sent it with entries: without entries
    /// if they have been sent all.
    pub(crate) fn broadcast_commit(&mut self) {
        let (last, index) = (self.log.last(), self.commit);
        let mut place = 0;
        while let Some(id) = self.follower(place) {
            place += 1;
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
                // Followers to which nothing may be sent now receive the commit index later.
                self.replicate(id, true);
            }
        }
    }

    /// Sends heartbeats, and checks that a majority and the disk still respond.
    pub(crate) fn tick_leader(&mut self) {
        let (timeout, patience) = (self.options.election_timeout, self.adaptive_timeout());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        // A blocked disk ends the term; a slow one does not.
        let hung = self
            .writing
            .front()
            .is_some_and(|(_, since)| self.now.saturating_sub(*since) > patience);
        if leader
            .transfer
            .as_ref()
            .is_some_and(|transfer| self.now >= transfer.deadline)
        {
            leader.transfer = None;
        }
        if self.options.check_quorum && (hung || self.now >= leader.quorum_deadline) {
            leader.quorum_deadline = self.now.saturating_add(timeout);
            let heard = |id| {
                id == self.options.id
                    || leader
                        .followers
                        .get(id)
                        .is_some_and(|progress| progress.active)
            };
            if hung || !self.log.membership().agreed(heard) {
                return self.become_follower(self.hard.term, None);
            }
            let all = leader.followers.iter_mut();
            all.for_each(|progress| progress.active = false);
        }
        if self.now >= leader.heartbeat_deadline {
            self.heartbeat();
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
        if round <= leader.round {
            progress.acked_round = progress.acked_round.max(round);
        }
        progress.allow_probe();
        let probing = matches!(progress.mode, Mode::Probe { .. });
        let behind = probing || progress.matched < last;
        if let Mode::Snapshot { offset, .. } = &mut progress.mode {
            // A heartbeat that was sent after the chunk was answered before it: the chunk or its
            // answer is lost.
            if round > progress.chunk_after {
                *offset = progress.arrived;
                self.send_chunk(from);
            }
        } else if behind {
            // The response to this append shows which messages were lost.
            self.send_append(from, true, true);
        }
        self.confirm_rounds();
    }
}
