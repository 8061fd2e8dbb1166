//! Adapts the election timeout to the time that disks need to store votes.
//!
//! A vote costs a write at the candidate and one at each voter. If these take longer than the
//! election timeout, servers that do not wait for them replace every candidate before its votes
//! arrive, and no leader is ever elected.

use crate::raft::Raft;
use crate::role::Role;
use crate::{Ticket, Time};

/// Estimates from earlier writes and elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TimeoutEstimates {
    /// Estimated write latency: that of the last write, or half of the previous estimate if that is
    /// more.
    write: Time,
    /// Number of consecutive elections that ended while votes were still missing: the voters may
    /// have slow disks.
    unfinished: u32,
}

/// Write latencies to allow for a vote: one for a write in progress, one for the vote itself, and
/// one for a slower voter.
const WRITES: Time = 3;
/// The wait doubles with each unfinished election, up to four times.
const UNFINISHED_MAX: u32 = 2;
/// Maximum write time that is used in full, in election timeouts: a disk that was blocked once is
/// not slow.
const WRITE_MAX: Time = 4;

impl Raft {
    /// The recent latency of a write, from its [`Action::Write`](crate::Action::Write) to
    /// [`stored`](Self::stored). Elections wait for a multiple of it if that exceeds the election
    /// timeout.
    pub fn write_time(&self) -> Time {
        self.estimates.write
    }

    /// Everything up to `ticket` is on disk: uses the time that this took as estimate for the next
    /// write.
    pub(crate) fn time_writes(&mut self, ticket: Ticket) {
        while let Some(&(of, since)) = self.writing.front()
            && of <= ticket
        {
            self.writing.pop_front();
            let most = self.options.election_timeout.saturating_mul(WRITE_MAX);
            let took = self.now.saturating_sub(since).min(most);
            let before = self.estimates.write;
            self.estimates.write = took.max(before / 2);
        }
    }

    /// The time after which a disk counts as blocked, and after which another candidate tries.
    pub(crate) fn adaptive_timeout(&self) -> Time {
        let disk = self.estimates.write.saturating_mul(WRITES);
        self.options.election_timeout.max(disk)
    }

    /// A vote is on disk and is sent: from now on the candidate needs time, at least as much as
    /// this server's disk took.
    pub(crate) fn await_leader(&mut self) {
        if self.adaptive_timeout() > self.options.election_timeout {
            self.restart_election_timer();
        }
    }

    /// The election timer has expired; returns whether the current election gets more time.
    pub(crate) fn extend_election(&mut self) -> bool {
        if self.is_voting() {
            self.restart_election_timer();
            return true;
        }
        if matches!(self.role, Role::Candidate(_)) {
            self.estimates.unfinished = (self.estimates.unfinished + 1).min(UNFINISHED_MAX);
        }
        false
    }

    /// Resets the count of failed elections, once a leader is known.
    pub(crate) fn election_is_over(&mut self) {
        self.estimates.unfinished = 0;
    }

    /// Chooses the next random timeout. A follower notices a silent leader after the election
    /// timeout, even with slow disks.
    pub(crate) fn restart_election_timer(&mut self) {
        let timeout = match self.leader {
            Some(_) => self.options.election_timeout,
            None => self
                .adaptive_timeout()
                .saturating_mul(1 << self.estimates.unfinished),
        };
        let wait = timeout.saturating_add(self.rng.below(timeout));
        self.election_deadline = self.now.saturating_add(wait);
    }
}
