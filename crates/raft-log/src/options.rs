//! The settings of a server.

use crate::error::OptionsError;
use crate::rules::Rules;
use crate::{NodeId, Time};

/// The settings of a server. Durations use the same unit as the `now` arguments of `Raft`'s
/// methods.
///
/// ```
/// use raft_log::Options;
///
/// let (id, seed) = (1, 0x5eed);
/// let options = Options {
///     election_timeout: 1_000, // milliseconds, if `now` is in milliseconds
///     heartbeat_interval: 100,
///     ..Options::new(id, seed)
/// };
/// assert!(options.pre_vote);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Options {
    /// This server's node ID.
    pub id: NodeId,
    /// The minimum time that a follower waits without hearing from the leader before it stands for
    /// election. The actual timeout is chosen at random between this value and twice this value
    /// (section 5.2).
    pub election_timeout: Time,
    /// The interval between a leader's heartbeats. It should be well below the election timeout.
    pub heartbeat_interval: Time,
    /// The seed for randomizing timeouts. Each server must use a different seed.
    pub seed: u64,
    /// Whether a server first checks that it could win an election, so that it does not disrupt the
    /// cluster needlessly (Ongaro 2014, section 9.6).
    pub pre_vote: bool,
    /// Whether a leader steps down when a quorum stops responding, and followers with an active
    /// leader ignore vote requests (Ongaro 2014, sections 4.2.3 and 6.2).
    pub check_quorum: bool,
    /// The maximum clock drift in percent. `Some` enables lease reads (Ongaro 2014, section 6.4.1).
    pub lease_drift_percent: Option<u64>,
    /// Maximum total size of the entries in one message. A larger entry is sent in a message of its
    /// own.
    pub append_bytes: u64,
    /// Maximum number of unacknowledged append messages per follower.
    pub in_flight: usize,
    /// Maximum total size of the unacknowledged entries per follower.
    pub in_flight_bytes: u64,
    /// Maximum total size of the uncommitted entries. Above this limit, proposals are rejected.
    pub uncommitted_bytes: u64,
    /// Maximum total size of one batch of entries for the state machine. The next batch follows
    /// once the previous batch has been applied.
    pub apply_bytes: u64,
    /// Size of a snapshot's chunks.
    pub chunk_bytes: usize,
    /// Maximum size of a snapshot's in-memory data. The limit does not apply to snapshot files.
    pub snapshot_bytes: u64,
    /// Maximum number of reads that wait for confirmation by a quorum.
    pub reads: usize,
    /// The bug to inject, for mutation testing.
    #[cfg(feature = "mutation")]
    pub mutation: Option<crate::mutation::Mutation>,
}

impl Options {
    /// Returns the defaults for a clock in milliseconds: election timeouts of 150 to 300 ms,
    /// pre-vote and check-quorum on, leases off.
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

    /// The rules that this server follows.
    pub(crate) fn rules(&self) -> impl Rules + use<> {
        #[cfg(feature = "mutation")]
        return self.mutation;
        #[cfg(not(feature = "mutation"))]
        crate::rules::Standard
    }
}
