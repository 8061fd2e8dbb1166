//! How a follower processes its leader's entries and snapshots (sections 5.3 and 7).

use alloc::vec::Vec;
use core::slice::from_ref;

use crate::error::StepError;
use crate::raft::Raft;
use crate::rules::Rules;
use crate::snapshot::Incoming;
use crate::{Body, Entries, Entry, HardState, Index, NodeId, Payload, Position, Snapshot};

/// The highest index accepted from a peer, so that index arithmetic cannot overflow.
const INDEX_MAX: Index = 1 << 62;

impl Raft {
    pub(crate) fn step_follower(&mut self, from: NodeId, body: Body) -> Result<(), StepError> {
        match body {
            Body::Append {
                prev,
                commit,
                entries,
            } => {
                let response = self.handle_append(prev, commit, entries)?;
                self.send_when_durable(from, self.hard_state.term, response);
                Ok(())
            }
            Body::Committed { last, index } => {
                let response = self.handle_append(last, index, Entries::default())?;
                if matches!(response, Body::Rejected { .. }) {
                    self.send_when_durable(from, self.hard_state.term, response);
                }
                Ok(())
            }
            Body::Heartbeat { commit, round } => {
                self.handle_leader_commit(commit);
                self.send_when_term_durable(from, Body::HeartbeatAck { round });
                Ok(())
            }
            Body::Chunk {
                of,
                membership,
                offset,
                bytes,
            } => {
                let chunk = Incoming {
                    id: of,
                    membership,
                    data: bytes,
                };
                self.handle_chunk(from, offset, chunk)
            }
            _ => Ok(()),
        }
    }

    fn handle_append(
        &mut self,
        prev: Position,
        commit: Index,
        entries: Entries,
    ) -> Result<Body, StepError> {
        self.check_entries(prev, &entries)?;
        let rules = self.options.rules();
        let response = if prev.index < self.commit {
            // Every leader has the entries that this server has committed, unless a majority of the
            // servers has lost them.
            self.check_against_committed(prev)?;
            entries
                .iter()
                .try_for_each(|entry| self.check_against_committed(entry.at))?;
            Body::Appended { index: self.commit }
        } else if rules.passes_consistency_check(&self.log, prev) {
            let last = entries.last().map_or(prev.index, |entry| entry.at.index);
            let regained = self.append_entries(entries)?;
            self.commit_to(rules.follower_commit(commit, last, &self.log));
            if regained {
                return Ok(Body::Regained {
                    index: last,
                    last: self.log.last(),
                });
            }
            Body::Appended {
                index: rules.index_to_acknowledge(last, &self.log),
            }
        } else {
            // The consistency check failed. The hint lets the leader skip all conflicting terms
            // instead of going back one entry at a time (section 5.3).
            Body::Rejected {
                prev: prev.index,
                hint: self.log.find_conflict_by_term(prev.index, prev.term),
                lost: self.log.last() < self.hard_state.floor,
            }
        };
        Ok(response)
    }

    /// Fails if the leader's entry at `at` conflicts with a committed entry that is still in
    /// memory.
    fn check_against_committed(&self, at: Position) -> Result<(), StepError> {
        let differs = |term| term != at.term;
        if at.index <= self.commit && self.log.term(at.index).is_some_and(differs) {
            return Err(StepError::ContradictsCommitted(at.index));
        }
        Ok(())
    }

    /// Adopts the commit index from a heartbeat. The leader has already limited it to the entries
    /// that this server acknowledged.
    fn handle_leader_commit(&mut self, commit: Index) {
        let last = self.log.last();
        if commit > last.index && last >= self.hard_state.floor {
            // The leader caps `commit` at the index that this server acknowledged, so this server's
            // disk must have been rolled back. Raise `floor`, so that the server votes as if it
            // still had the lost entries, and reports the loss in its next rejection.
            let floor = Position {
                term: self.hard_state.term,
                index: commit,
            };
            self.change_hard_state(HardState {
                floor,
                ..self.hard_state
            });
        } else {
            self.commit_to(commit.min(last.index));
        }
    }

    fn check_entries(&self, prev: Position, entries: &[Entry]) -> Result<(), StepError> {
        let mut previous = prev;
        for entry in entries {
            let follows = previous.index < INDEX_MAX && entry.at.index == previous.index + 1;
            if !follows || entry.at.term < previous.term {
                return Err(StepError::Entries);
            }
            if let Payload::Membership(membership) = &entry.payload {
                membership.validate()?;
            }
            previous = entry.at;
        }
        if previous.term > self.hard_state.term {
            return Err(StepError::Entries);
        }
        Ok(())
    }

    /// Skips matching entries, replaces conflicting ones, and appends new ones. Returns `true` if
    /// the new entries filled a gap in a corrupt log and the entries after the gap were restored.
    fn append_entries(&mut self, mut entries: Entries) -> Result<bool, StepError> {
        let is_match = |entry: &Entry| self.options.rules().has_entry(&self.log, entry.at);
        // Truncate only at a real conflict: a delayed append must not remove later entries that
        // were already acknowledged.
        let matched = entries.iter().take_while(|entry| is_match(entry)).count();
        let Some(first) = entries.get(matched).map(|entry| entry.at.index) else {
            return Ok(false);
        };
        if first <= self.commit {
            return Err(StepError::ContradictsCommitted(first));
        }
        if first <= self.log.last().index {
            self.log.truncate(first - 1);
        }
        for entry in &entries[matched..] {
            self.log.push(entry.clone());
        }
        if matched == 0 && self.write.entries.is_empty() {
            self.write.entries = entries;
        } else {
            self.write.entries.extend(entries.0.drain(matched..));
        }
        Ok(self.restore_after_gap())
    }

    /// Restores the intact entries that follow a corrupt range, once the leader has resent that
    /// range. They are discarded if the range has changed.
    fn restore_after_gap(&mut self) -> bool {
        if self.entries_after_gap.is_empty() {
            return false;
        }
        let filled = self.log.last();
        self.entries_after_gap = self.entries_after_gap.split_off(&filled.index);
        let former_term = self
            .entries_after_gap
            .get(&filled.index)
            .map(|(term, _)| *term);
        if !self.options.rules().is_gap_repaired(former_term, filled) {
            self.entries_after_gap.clear();
            return false;
        }
        while let Some((_, Some(entry))) = self.entries_after_gap.get(&(self.log.last().index + 1))
        {
            let entry = entry.clone();
            if self
                .check_entries(self.log.last(), from_ref(&entry))
                .is_err()
            {
                break;
            }
            self.log.push(entry.clone());
            self.write.entries.0.push(entry);
        }
        self.log.last() > filled
    }

    fn commit_to(&mut self, index: Index) {
        self.commit = self.commit.max(index);
    }

    fn handle_chunk(
        &mut self,
        from: NodeId,
        offset: u64,
        chunk: Incoming,
    ) -> Result<(), StepError> {
        let id = chunk.id;
        let end = offset
            .checked_add(chunk.received())
            .filter(|end| *end <= id.size);
        if end.is_none()
            || id.size > self.options.snapshot_bytes
            || id.last.index > INDEX_MAX
            || id.last.term > self.hard_state.term
        {
            return Err(StepError::Chunk);
        }
        chunk.membership.validate()?;
        let index = if id.last.index <= self.commit {
            self.check_against_committed(id.last)?;
            self.commit
        } else if self.options.rules().keeps_log(&self.log, id.last) {
            // No transfer is needed.
            self.commit_to(id.last.index);
            id.last.index
        } else {
            let received = self.append_chunk(offset, chunk);
            // Acknowledge even the last chunk immediately, so that the leader does not resend it
            // while the snapshot is being written.
            let of = id;
            self.send_when_term_durable(
                from,
                Body::ChunkAck {
                    of,
                    offset: received,
                },
            );
            if self.commit < id.last.index {
                return Ok(());
            }
            id.last.index
        };
        self.send_when_durable(from, self.hard_state.term, Body::Appended { index });
        Ok(())
    }

    /// Adds a chunk to the incoming snapshot, and installs the snapshot once it is complete.
    /// Returns the number of bytes received so far.
    fn append_chunk(&mut self, offset: u64, chunk: Incoming) -> u64 {
        let (rules, of) = (self.options.rules(), chunk.id);
        let partial = self.incoming.take();
        let incoming = match partial.and_then(|partial| rules.resume_snapshot(partial, of)) {
            Some(mut partial) => {
                // Duplicate and out-of-order chunks are dropped. The acknowledgement gives the
                // leader the offset to continue from.
                if partial.received() == offset {
                    partial.data.extend(chunk.data);
                }
                partial
            }
            _ if offset == 0 => chunk,
            _ => Incoming {
                data: Vec::new(),
                ..chunk
            },
        };
        let offset = incoming.received();
        if offset < of.size {
            self.incoming = Some(incoming);
            return offset;
        }
        let Some(snapshot) = rules.verify_snapshot(incoming) else {
            // The fingerprint does not match: restart the transfer.
            return 0;
        };
        self.restore(snapshot);
        offset
    }

    /// Replaces the entire log by a snapshot whose last entry the log does not contain (section 7).
    fn restore(&mut self, snapshot: Snapshot) {
        let index = snapshot.last().index;
        self.log.reset(snapshot.clone());
        // Archived entries are no longer contiguous with the log.
        self.archive_start = Index::MAX;
        self.entries_after_gap.clear();
        self.commit = index;
        // The snapshot supersedes any batch of entries that is being applied, so `Restore` need not
        // wait for that batch to finish.
        self.applied = self.applying;
        self.write.snapshot = Some(snapshot);
        self.snapshot_ticket = self.last_ticket + 1;
        self.write.discard_log = true;
    }
}
