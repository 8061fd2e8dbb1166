//! The settings of a server.

use crate::{NodeId, Time};

/// The settings of a server. Times are in the unit of the clock that is passed to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Options {
    /// This server's node ID.
    pub id: NodeId,
    /// Time without a message from the leader after which a follower may stand for election:
    /// between one and two times this value, at random (section 5.2).
    pub election_timeout: Time,
    /// The interval between a leader's heartbeats; should be well below the election timeout.
    pub heartbeat_interval: Time,
    /// The seed of the random timeouts; must differ between servers.
    pub seed: u64,
    /// Checks whether an election could be won before it disturbs other servers (Ongaro 2014,
    /// section 9.6).
    pub pre_vote: bool,
    /// A leader without answers from a majority steps down, and followers with an active leader do
    /// not vote (sections 4.2.3 and 6.2).
    pub check_quorum: bool,
    /// The maximum difference between the speeds of two clocks, in percent; `Some` permits reads
    /// under a lease (section 6.4.1).
    pub lease_drift_percent: Option<u64>,
    /// Maximum size of the entries in one message; a single entry is always sent.
    pub append_bytes: u64,
    /// Maximum number of unanswered messages with entries for one follower.
    pub in_flight: usize,
    /// Maximum size of unanswered entries for one follower.
    pub in_flight_bytes: u64,
    /// Maximum size of uncommitted proposals; further ones are rejected.
    pub uncommitted_bytes: u64,
    /// Maximum size of entries that are passed to the state machine at once; the next ones follow
    /// when these are applied.
    pub apply_bytes: u64,
    /// Size of a snapshot's chunks.
    pub chunk_bytes: usize,
    /// Maximum size of a snapshot that is accepted in memory. Snapshot files do not count.
    pub snapshot_bytes: u64,
    /// Maximum number of reads that wait for their majority.
    pub reads: usize,
    /// The rule to break.
    #[cfg(feature = "mutation")]
    pub mutation: Option<crate::Mutation>,
}

/// Options that contradict each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// A follower would stand for election between two heartbeats.
    #[error("the heartbeat interval must be positive and at most half of the election timeout")]
    HeartbeatTooSlow,
    /// A lease is only valid because followers do not vote while it lasts.
    #[error("leases need check_quorum and a drift below 50 %")]
    LeaseUnsafe,
    /// A limit would prevent all messages of a kind.
    #[error("in_flight, chunk_bytes and reads must be positive")]
    NothingFits,
}

impl Options {
    /// The paper's 150-300 ms in milliseconds, pre-vote and check-quorum on, leases off.
    pub fn new(id: NodeId, seed: u64) -> Self {
        Self {
            id,
            election_timeout: 150,
            heartbeat_interval: 30,
            seed,
            pre_vote: true,
            check_quorum: true,
            lease_drift_percent: None,
            append_bytes: 1 << 20,
            in_flight: 256,
            in_flight_bytes: 16 << 20,
            uncommitted_bytes: 64 << 20,
            apply_bytes: 4 << 20,
            chunk_bytes: 1 << 20,
            snapshot_bytes: 1 << 30,
            reads: 65_536,
            #[cfg(feature = "mutation")]
            mutation: None,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), OptionsError> {
        if self.heartbeat_interval == 0 || self.heartbeat_interval > self.election_timeout / 2 {
            return Err(OptionsError::HeartbeatTooSlow);
        }
        if self
            .lease_drift_percent
            .is_some_and(|drift| drift >= 50 || !self.check_quorum)
        {
            return Err(OptionsError::LeaseUnsafe);
        }
        if self.in_flight == 0 || self.chunk_bytes == 0 || self.reads == 0 {
            return Err(OptionsError::NothingFits);
        }
        Ok(())
    }

    /// How long the acknowledgements of a heartbeat prove leadership after it was sent: the
    /// followers' clocks may be faster by the drift, and this server's slower.
    pub(crate) fn lease(&self) -> Time {
        match self.lease_drift_percent {
            Some(drift) => self.election_timeout.saturating_mul(100 - drift) / (100 + drift),
            None => 0,
        }
    }
}
