//! Batches reads into rounds that share one read index (Raft dissertation, section 6.4).

use std::collections::BTreeMap;
use std::mem;

use raft_log::error::ReadError;
use raft_log::follower_reads::ReadMessage;
use raft_log::{Index, NodeId, ReadMode, Time};

use super::{Driver, Event};

/// A follower that lags or is cut off fails a read after this time, so that the leader serves it.
const FOLLOWER_READ_TIMEOUT: Time = 300_000;

#[derive(Debug)]
pub(super) struct Reads<R> {
    /// The reads that wait for the next round, in two queues: reads that need a quorum, and reads
    /// that rely on the leader's lease.
    queued: [Vec<R>; 2],
    last_round: u64,
    unconfirmed: BTreeMap<u64, Vec<R>>,
    /// The reads whose read index is known, keyed by that index and their round. Round 0 holds the
    /// stale reads.
    confirmed: BTreeMap<(Index, u64), Vec<R>>,
    /// The expiry time of each round. Later rounds expire later.
    deadlines: BTreeMap<u64, Time>,
}

impl<R> Default for Reads<R> {
    fn default() -> Self {
        Self {
            queued: Default::default(),
            last_round: 0,
            unconfirmed: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            deadlines: BTreeMap::new(),
        }
    }
}

impl<R> Reads<R> {
    pub(super) fn set_read_index(&mut self, round: u64, index: Index) {
        if let Some(reads) = self.unconfirmed.remove(&round) {
            self.confirmed.insert((index, round), reads);
        }
    }

    pub(super) fn has_ready_reads(&self, applied: Index) -> bool {
        self.confirmed
            .keys()
            .next()
            .is_some_and(|(index, _)| *index <= applied)
    }

    pub(super) fn take_ready(&mut self, applied: Index) -> Vec<R> {
        let mut ready = Vec::new();
        while self.has_ready_reads(applied)
            && let Some(((_, round), reads)) = self.confirmed.pop_first()
        {
            self.deadlines.remove(&round);
            ready.extend(reads);
        }
        ready
    }

    pub(super) fn next_deadline(&self) -> Option<(u64, Time)> {
        self.deadlines
            .first_key_value()
            .map(|(round, deadline)| (*round, *deadline))
    }
}

impl<P, R> Driver<P, R> {
    /// Queues a linearizable read. It is later returned in [`Work::reads`](super::Work::reads) or
    /// [`Event::ReadFailed`].
    pub(crate) fn read(&mut self, read: R, mode: ReadMode) {
        self.reads.queued[usize::from(mode == ReadMode::Lease)].push(read);
    }

    /// Queues a read of the local state, which is served once the applied index has reached
    /// `index`.
    pub(crate) fn read_stale(&mut self, read: R, index: Index) {
        self.reads
            .confirmed
            .entry((index, 0))
            .or_default()
            .push(read);
    }

    /// Takes the reads that the state at index `applied` can answer, without waiting for the state
    /// machine's other work.
    pub(crate) fn take_reads(&mut self, applied: Index) -> Vec<R> {
        self.reads.take_ready(applied)
    }

    /// Whether a read waits for a quorum or for the state machine.
    pub(crate) fn has_reads(&self) -> bool {
        !self.reads.unconfirmed.is_empty() || !self.reads.confirmed.is_empty()
    }

    /// Fails the expired reads, and requests a read index for the queued reads.
    pub(crate) fn begin_reads(&mut self, now: Time) {
        while let Some((round, deadline)) = self.reads.next_deadline()
            && deadline <= now
        {
            self.fail_round(round);
        }
        for (queue, mode) in [ReadMode::Quorum, ReadMode::Lease].into_iter().enumerate() {
            if self.reads.queued[queue].is_empty() {
                continue;
            }
            self.reads.last_round += 1;
            let (round, reads) = (
                self.reads.last_round,
                mem::take(&mut self.reads.queued[queue]),
            );
            self.reads.unconfirmed.insert(round, reads);
            let request = match self.raft.read(now, round, mode) {
                Ok(()) => continue,
                Err(ReadError::NotLeader { .. }) => self.follower_reads.request(&self.raft, round),
                Err(error) => Err(error),
            };
            match request {
                Ok((leader, message)) => {
                    self.reads
                        .deadlines
                        .insert(round, now + FOLLOWER_READ_TIMEOUT);
                    self.events.push_back(Event::SendRead(leader, message));
                }
                Err(_) => self.fail_round(round),
            }
        }
    }

    /// Handles a peer's [`Event::SendRead`].
    pub(crate) fn receive_read(&mut self, now: Time, from: NodeId, message: ReadMessage) {
        if let Some(routed) = self
            .follower_reads
            .receive(&mut self.raft, now, from, message)
        {
            self.handle_action(routed);
        }
    }

    pub(super) fn fail_round(&mut self, round: u64) {
        let reads = &mut self.reads;
        reads.deadlines.remove(&round);
        let failed = reads.unconfirmed.remove(&round).or_else(|| {
            let key = *reads.confirmed.keys().find(|(_, id)| *id == round)?;
            reads.confirmed.remove(&key)
        });
        self.events
            .extend(failed.into_iter().flatten().map(Event::ReadFailed));
    }
}
