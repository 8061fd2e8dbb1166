//! The leader's part in the group's identity and elapsed time.
//!
//! A leader continues from the time of the last entry of its predecessors, and adds what its own
//! monotonic clock measures afterwards. No two leaders count the same interval, and nobody counts
//! one without a leader.

use raft_log::{Term, Time};

use super::{Group, Origin};
use crate::host::Shared;
use crate::host::request::Operation;
use crate::identity::{GroupIdentity, IdSource};

#[derive(Clone, Copy)]
pub(super) struct Clock {
    term: Term,
    /// The group's elapsed time, and the node's running time, when the clock was started.
    elapsed_at_start: Time,
    running_at_start: Time,
    /// When the time was last put into an entry.
    stamped_at: Time,
}

impl Group {
    /// Whether the leader should record the cluster's ID.
    pub(super) fn lacks_identity(&self, shared: &Shared) -> bool {
        let Some(identity) = self.applier.state.identity else {
            return true;
        };
        // A restored group starts with the identity of its backup.
        let own = shared.peers.cluster_id();
        own.is_some_and(|own| own != identity.cluster) || identity.group != self.id
    }

    /// Returns the identity to record, and draws the cluster's ID if the node has none.
    pub(super) fn identity(&self, shared: &mut Shared) -> GroupIdentity {
        GroupIdentity {
            cluster: shared.cluster_id_or_new(IdSource::Leader),
            group: self.id,
        }
    }

    /// Returns this term's clock, if the group has elapsed time. The leader must be ready.
    fn clock(&mut self, shared: &Shared) -> Option<&mut Clock> {
        let term = self.driver.raft().term();
        self.applier.state.identity?;
        self.clock.take_if(|clock| clock.term != term);
        Some(self.clock.get_or_insert(Clock {
            term,
            elapsed_at_start: self.applier.state.elapsed_micros,
            running_at_start: shared.running_time,
            stamped_at: shared.now,
        }))
    }

    /// Returns the elapsed time for a new entry, if the group has one.
    pub(super) fn stamp(&mut self, shared: &Shared) -> Option<Time> {
        let clock = self.clock(shared)?;
        clock.stamped_at = shared.now;
        let measured = shared.running_time - clock.running_at_start;
        Some(clock.elapsed_at_start.saturating_add(measured))
    }

    /// Starts a new leader's clock, and proposes a tick if one is due. Returns when the next is.
    pub(super) fn propose_tick(&mut self, shared: &mut Shared) -> Option<Time> {
        if !self.is_ready_leader() {
            return None;
        }
        let due_at = self.clock(shared)?.stamped_at + shared.tick_interval?;
        if shared.now < due_at {
            return Some(due_at);
        }
        if !self.requests.has_internal && self.write_refusal(shared).is_none() {
            self.submit(shared, Origin::Internal, Operation::Tick);
        }
        // The obstacle may end without an event in this group.
        Some(shared.now + shared.heartbeat_interval())
    }
}
