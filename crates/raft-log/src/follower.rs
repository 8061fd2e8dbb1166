//! How a follower processes its leader's entries and snapshots (sections 5.3 and 7).

use alloc::vec::Vec;
use core::slice::from_ref;

use crate::mutation::broken;
use crate::raft::Raft;
use crate::snapshot::Incoming;
use crate::{
    Body, Entries, Entry, HardState, Index, NodeId, Payload, Position, Snapshot, StepError,
};

/// Higher indexes are an error of a peer; the limit leaves room for additions to them.
const INDEX_MAX: Index = 1 << 62;

impl Raft {
    pub(crate) fn step_follower(&mut self, from: NodeId, body: Body) -> Result<(), StepError> {
        match body {
            Body::Append {
                prev,
                commit,
                entries,
            } => {
                let answer = self.handle_append(prev, commit, entries)?;
                self.send_when_durable(from, self.hard.term, answer);
                Ok(())
            }
            Body::Committed { last, index } => {
                let answer = self.handle_append(last, index, Entries::new())?;
                if matches!(answer, Body::Rejected { .. }) {
                    self.send_when_durable(from, self.hard.term, answer);
                }
                Ok(())
            }
            Body::Heartbeat { commit, round } => {
                self.handle_leader_commit(commit);
                self.answer(from, Body::HeartbeatAck { round });
                Ok(())
            }
            Body::Chunk {
                of,
                membership,
                offset,
                bytes,
            } => {
                let piece = Incoming {
                    id: of,
                    membership,
                    data: bytes,
                };
                self.handle_chunk(from, offset, piece)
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
        let answer = if prev.index < self.commit {
            // Entries that are committed here are in every leader's log, unless a majority has lost
            // them.
            self.is_committed(prev)?;
            entries
                .iter()
                .try_for_each(|entry| self.is_committed(entry.at))?;
            Body::Appended { index: self.commit }
        } else if self.log.has(prev)
            || broken!(self.options, NoPreviousCheck) && prev.index <= self.log.last().index
        {
            let last = entries.last().map_or(prev.index, |entry| entry.at.index);
            let regained = self.append_entries(entries)?;
            let known = if broken!(self.options, CommitUnmatched) {
                self.log.last().index
            } else {
                last
            };
            self.commit_to(commit.min(known));
            if regained {
                return Ok(Body::Regained {
                    index: last,
                    last: self.log.last(),
                });
            }
            Body::Appended {
                index: if broken!(self.options, AcknowledgeAll) {
                    self.log.last().index
                } else {
                    last
                },
            }
        } else {
            Body::Rejected {
                prev: prev.index,
                hint: self.log.find_conflict_by_term(prev.index, prev.term),
                lost: self.log.last() < self.hard.floor,
            }
        };
        Ok(answer)
    }

    /// Checks an entry of the leader against the one that is committed here, as far as that is
    /// still known.
    fn is_committed(&self, at: Position) -> Result<(), StepError> {
        let differs = |term| term != at.term;
        if at.index <= self.commit && self.log.term(at.index).is_some_and(differs) {
            return Err(StepError::ContradictsCommitted(at.index));
        }
        Ok(())
    }

    /// Updates the commit index from the leader's, limited to the entries that this server has
    /// acknowledged.
    fn handle_leader_commit(&mut self, commit: Index) {
        let last = self.log.last();
        if commit > last.index && last >= self.hard.floor {
            // The leader assumes more entries than this server has: its disk has returned to an
            // earlier state. The lost entries still count when it votes, and the leader must start
            // over.
            let floor = Position {
                term: self.hard.term,
                index: commit,
            };
            self.change_hard_state(HardState { floor, ..self.hard });
        } else {
            self.commit_to(commit.min(last.index));
        }
    }

    fn check_entries(&self, prev: Position, entries: &[Entry]) -> Result<(), StepError> {
        let mut before = prev;
        for entry in entries {
            let follows = before.index < INDEX_MAX && entry.at.index == before.index + 1;
            if !follows || entry.at.term < before.term {
                return Err(StepError::Entries);
            }
            if let Payload::Membership(membership) = &entry.payload {
                membership.validate()?;
            }
            before = entry.at;
        }
        if before.term > self.hard.term {
            return Err(StepError::Entries);
        }
        Ok(())
    }

    /// Keeps equal entries, replaces conflicting ones, and appends new ones; returns whether more
    /// of the log was restored with them.
    fn append_entries(&mut self, mut entries: Entries) -> Result<bool, StepError> {
        let is_known = |entry: &Entry| match self.log.term(entry.at.index) {
            Some(term) => term == entry.at.term || broken!(self.options, CompareIndexOnly),
            None => false,
        };
        let known = entries.iter().take_while(|entry| is_known(entry)).count();
        let Some(first) = entries.get(known).map(|entry| entry.at.index) else {
            return Ok(false);
        };
        if first <= self.commit {
            return Err(StepError::ContradictsCommitted(first));
        }
        if first <= self.log.last().index {
            self.log.truncate(first - 1);
        }
        for entry in &entries[known..] {
            self.log.push(entry.clone());
        }
        if known == 0 && self.write.entries.is_empty() {
            self.write.entries = entries;
        } else {
            self.write.entries.extend(entries.drain(known..));
        }
        Ok(self.restore_after_gap())
    }

    /// Restores the entries that the disk has after a gap, once that is filled. The last entry must
    /// be the one that was there: then all before it are the same, too (section 5.3), and this is
    /// the log from before the loss. Any other entry invalidates the rest.
    fn restore_after_gap(&mut self) -> bool {
        if self.beyond.is_empty() {
            return false;
        }
        let filled = self.log.last();
        self.beyond = self.beyond.split_off(&filled.index);
        let stood = self.beyond.get(&filled.index).map(|(term, _)| *term);
        if stood != Some(filled.term) && !broken!(self.options, RegainAnything) {
            self.beyond.clear();
            return false;
        }
        while let Some((_, Some(entry))) = self.beyond.get(&(self.log.last().index + 1)) {
            let entry = entry.clone();
            if self
                .check_entries(self.log.last(), from_ref(&entry))
                .is_err()
            {
                break;
            }
            self.log.push(entry.clone());
            self.write.entries.push(entry);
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
        piece: Incoming,
    ) -> Result<(), StepError> {
        let id = piece.id;
        let end = offset
            .checked_add(piece.received())
            .filter(|end| *end <= id.size);
        if end.is_none()
            || id.size > self.options.snapshot_bytes
            || id.last.index > INDEX_MAX
            || id.last.term > self.hard.term
        {
            return Err(StepError::Chunk);
        }
        piece.membership.validate()?;
        let index = if id.last.index <= self.commit {
            self.is_committed(id.last)?;
            self.commit
        } else if self.log.has(id.last) {
            self.commit_to(id.last.index);
            id.last.index
        } else {
            let arrived = self.append_chunk(offset, piece);
            // Sent immediately, even for the last chunk: the leader need not send it again while
            // the snapshot is being written.
            let of = id;
            self.answer(
                from,
                Body::ChunkAck {
                    of,
                    offset: arrived,
                },
            );
            if self.commit < id.last.index {
                return Ok(());
            }
            id.last.index
        };
        self.send_when_durable(from, self.hard.term, Body::Appended { index });
        Ok(())
    }

    /// Adds a chunk, and restores the snapshot if that was the last one. Returns the number of
    /// bytes received.
    fn append_chunk(&mut self, offset: u64, piece: Incoming) -> u64 {
        let of = piece.id;
        let mixes = broken!(self.options, MixChunks);
        let mut incoming = match self.incoming.take() {
            Some(mut begun) if begun.id == of || mixes && begun.id.last != of.last => {
                if begun.received() == offset {
                    begun.data.extend(piece.data);
                }
                begun
            }
            _ if offset == 0 => piece,
            _ => Incoming {
                data: Vec::new(),
                ..piece
            },
        };
        if mixes {
            incoming.id = of;
        }
        let offset = incoming.received();
        if offset < of.size {
            self.incoming = Some(incoming);
            return offset;
        }
        let whole = if mixes {
            Some(Snapshot::new(
                incoming.id.last,
                incoming.membership,
                incoming.data.into(),
            ))
        } else {
            incoming.finish()
        };
        let Some(snapshot) = whole else {
            return 0;
        };
        self.restore(snapshot);
        offset
    }

    /// The log conflicts with the snapshot or ends before it: all of it is dropped.
    fn restore(&mut self, snapshot: Snapshot) {
        let index = snapshot.last().index;
        if broken!(self.options, SnapshotKeepsLog) && self.log.last().index > index {
            self.commit_to(index);
            return;
        }
        self.log.reset(snapshot.clone());
        self.archive = Index::MAX;
        self.beyond.clear();
        self.commit = index;
        self.applied = self.applying;
        self.write.snapshot = Some(snapshot);
        self.snapshot_write = self.issued + 1;
        self.write.discard_log = true;
    }
}
