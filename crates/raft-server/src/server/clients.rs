//! Tracks in-flight proposals and reads.
//!
//! Reads are batched into rounds that share one read index. A round is served once Raft has
//! confirmed leadership and the applied index has reached that read index (Raft dissertation,
//! section 6.4).

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use raft_log::{Index, Position, ReadMode, Term};
use serde::Serialize;

use super::membership::PendingChange;
use crate::protocol::Reply;

/// Size at which a batch is proposed. Its last command may exceed the limit.
const BATCH_BYTES: usize = 1 << 20;

/// Identifies the connection and request to which a reply belongs.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyHandle {
    pub(super) slot: usize,
    pub(super) generation: u64,
    pub(super) request_id: u64,
}

impl ReplyHandle {
    /// Matches no connection; used for commands that the server proposes itself.
    pub(super) const NONE: Self = Self {
        slot: usize::MAX,
        generation: u64::MAX,
        request_id: 0,
    };
}

/// A read that has not been served yet.
#[derive(Clone, Debug)]
pub(super) struct PendingRead {
    pub(super) reply_to: ReplyHandle,
    pub(super) key: Vec<u8>,
}

#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The encoded commands of the next entry. `waiters` has one handle for each, in order.
    batch: Vec<u8>,
    waiters: Vec<ReplyHandle>,
    /// Proposed entries that are not applied yet, with their term and waiting requests.
    proposals: BTreeMap<Index, (Term, Vec<ReplyHandle>)>,
    /// Reads for the next round: quorum reads at index 0, lease reads at index 1.
    reads: [Vec<PendingRead>; 2],
    /// Rounds that Raft has not confirmed yet.
    unconfirmed_reads: BTreeMap<u64, Vec<PendingRead>>,
    last_round: u64,
    /// Confirmed rounds, waiting for the applied index to reach their read index.
    confirmed_reads: VecDeque<(Index, u64, Vec<PendingRead>)>,
    /// When each unserved round of a follower is redirected to the leader.
    read_deadlines: BTreeMap<u64, Duration>,
    /// Membership changes that clients are retrying.
    pub(super) changes: Vec<PendingChange>,
}

impl Clients {
    /// Adds a command to the batch, which starts with a timestamp. Returns whether the batch is
    /// full.
    pub(super) fn add(
        &mut self,
        reply_to: ReplyHandle,
        command: &impl Serialize,
        millis: impl FnOnce() -> u64,
    ) -> bool {
        if self.batch.is_empty() {
            self.extend(&millis());
        }
        self.extend(command);
        self.waiters.push(reply_to);
        self.batch.len() >= BATCH_BYTES
    }

    pub(super) fn batch_bytes(&self) -> usize {
        self.batch.len()
    }

    fn extend(&mut self, value: &impl Serialize) {
        postcard::to_io(value, &mut self.batch).expect("serializing to a Vec cannot fail");
    }

    /// Takes the next entry and its requests.
    pub(super) fn take_batch(&mut self) -> Option<(Arc<[u8]>, Vec<ReplyHandle>)> {
        if self.waiters.is_empty() {
            return None;
        }
        let command = self.batch.as_slice().into();
        self.batch.clear();
        Some((command, mem::take(&mut self.waiters)))
    }

    /// Registers requests to be answered when the entry `at` is applied.
    pub(super) fn track_proposal(&mut self, at: Position, waiters: Vec<ReplyHandle>) {
        self.proposals.insert(at.index, (at.term, waiters));
    }

    /// Matches the results of applied commands to waiting requests. A request gets `None` if its
    /// entry was not applied as proposed, for example because a new leader overwrote it. The client
    /// must then retry.
    pub(super) fn take_completed(
        &mut self,
        replies: &[(Position, Reply)],
    ) -> Vec<(ReplyHandle, Option<Reply>)> {
        let mut completed = Vec::new();
        for entry_replies in replies.chunk_by(|a, b| a.0 == b.0) {
            let at = entry_replies[0].0;
            while let Some(first) = self.proposals.first_entry() {
                if *first.key() > at.index {
                    break;
                }
                let (index, (term, waiters)) = first.remove_entry();
                if index != at.index || term != at.term || waiters.len() != entry_replies.len() {
                    completed.extend(waiters.into_iter().map(|reply_to| (reply_to, None)));
                    continue;
                }
                let replies = entry_replies.iter().map(|(_, reply)| Some(reply.clone()));
                completed.extend(waiters.into_iter().zip(replies));
            }
        }
        completed
    }

    /// Removes and returns the requests of all pending proposals.
    pub(super) fn drain_proposals(&mut self) -> impl Iterator<Item = ReplyHandle> + use<> {
        let proposals = mem::take(&mut self.proposals);
        proposals.into_values().flat_map(|(_, waiters)| waiters)
    }

    /// Adds a read to the next round.
    pub(super) fn read(&mut self, get: PendingRead, mode: ReadMode) {
        self.reads[usize::from(mode == ReadMode::Lease)].push(get);
    }

    /// Starts a round with the queued reads. Returns its ID, or `None` if no read is queued.
    pub(super) fn begin_round(&mut self, mode: ReadMode) -> Option<u64> {
        let reads = mem::take(&mut self.reads[usize::from(mode == ReadMode::Lease)]);
        if reads.is_empty() {
            return None;
        }
        self.last_round += 1;
        self.unconfirmed_reads.insert(self.last_round, reads);
        Some(self.last_round)
    }

    /// Ends a round. Returns its reads.
    pub(super) fn end_round(&mut self, round: u64) -> Vec<PendingRead> {
        self.read_deadlines.remove(&round);
        let reads = self.unconfirmed_reads.remove(&round).or_else(|| {
            let at = self
                .confirmed_reads
                .iter()
                .position(|(_, id, _)| *id == round)?;
            self.confirmed_reads.remove(at).map(|(.., reads)| reads)
        });
        reads.unwrap_or_default()
    }

    pub(super) fn set_deadline(&mut self, round: u64, deadline: Duration) {
        self.read_deadlines.insert(round, deadline);
    }

    /// The round that expires first, and its deadline.
    pub(super) fn next_deadline(&self) -> Option<(u64, Duration)> {
        let (round, deadline) = self.read_deadlines.first_key_value()?;
        Some((*round, *deadline))
    }

    /// Marks a round as confirmed, with the read index `index`.
    pub(super) fn confirm_round(&mut self, round: u64, index: Index) {
        if let Some(reads) = self.unconfirmed_reads.remove(&round) {
            self.confirmed_reads.push_back((index, round, reads));
        }
    }

    /// Queues a stale read for the next batch.
    pub(super) fn defer_stale_read(&mut self, get: PendingRead) {
        match self.confirmed_reads.front_mut() {
            Some((0, 0, reads)) => reads.push(get),
            _ => self.confirmed_reads.push_front((0, 0, vec![get])),
        }
    }

    /// Takes the next round, if its read index is at most `applied`.
    pub(super) fn take_ready(&mut self, applied: Index) -> Option<Vec<PendingRead>> {
        let first = self.confirmed_reads.front()?;
        if first.0 > applied {
            return None;
        }
        let (_, round, reads) = self.confirmed_reads.pop_front()?;
        self.read_deadlines.remove(&round);
        Some(reads)
    }
}
