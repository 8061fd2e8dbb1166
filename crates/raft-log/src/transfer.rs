//! Leadership transfer (Ongaro 2014, section 3.10), and elections that the driver starts.

use crate::error::ProposeError;
use crate::raft::Raft;
use crate::role::Role;
use crate::{Body, NodeId, Time};

/// A transfer in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    pub(crate) target: NodeId,
    /// The time at which the leader abandons the transfer and accepts proposals again.
    pub(crate) deadline: Time,
}

impl Raft {
    /// Transfers the leadership to `target` as soon as the target's log is up to date.
    ///
    /// Proposals are rejected during the transfer, for at most one election timeout. Lease reads
    /// fall back to quorum reads for the rest of the term.
    ///
    /// # Errors
    ///
    /// If this server is not the leader, or `target` is this server, a witness or not a voter.
    pub fn transfer(&mut self, now: Time, target: NodeId) -> Result<(), ProposeError> {
        self.advance_clock(now);
        let may_lead = self.log.membership().may_lead(target);
        let Role::Leader(leader) = &mut self.role else {
            return Err(ProposeError::NotLeader {
                leader: self.leader,
            });
        };
        if target == self.options.id || !may_lead {
            return Err(ProposeError::CannotLead(target));
        }
        let deadline = self.now.saturating_add(self.options.election_timeout);
        leader.transfer = Some(Transfer { target, deadline });
        leader.transferred = true;
        self.continue_transfer(target);
        self.flush();
        Ok(())
    }

    /// Sends `TimeoutNow` if `from` is the transfer's target and its log is up to date.
    pub(crate) fn continue_transfer(&mut self, from: NodeId) {
        let last = self.log.last().index;
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let is_target = leader
            .transfer
            .as_ref()
            .is_some_and(|transfer| transfer.target == from);
        let is_up_to_date = leader
            .followers
            .get(from)
            .is_some_and(|progress| progress.matched == last);
        // The target satisfies the election restriction once it has the leader's entire log.
        if is_target && is_up_to_date {
            self.send(from, Body::TimeoutNow);
        }
    }

    /// Starts an election without a pre-vote, as the target of a leadership transfer.
    pub(crate) fn handle_timeout_now(&mut self) {
        if matches!(self.role, Role::Follower) && self.may_campaign() {
            self.restart_election_timer();
            self.start_campaign(false, true);
        }
    }

    /// Forgets the current leader, so that this server may vote immediately. Call this when the
    /// leader is known to have stopped.
    ///
    /// If leases are enabled, the server still withholds its vote until one election timeout after
    /// the leader's last message, because a lease relies on that.
    pub fn forget_leader(&mut self) {
        if matches!(self.role, Role::Leader(_)) {
            return;
        }
        self.leader = None;
        if self.options.lease_drift_percent.is_none() {
            self.last_leader_contact = None;
        }
    }

    /// Starts an election without waiting for the timeout, for example in a new cluster or when the
    /// leader is known to have stopped.
    ///
    /// The call has no effect on a leader or on a server that may not be elected. If leases are
    /// enabled, it is also ignored within one election timeout of the leader's last message,
    /// because the lease relies on this server not voting.
    pub fn campaign(&mut self, now: Time) {
        self.advance_clock(now);
        let leased = self.options.lease_drift_percent.is_some() && self.has_active_leader();
        if !matches!(self.role, Role::Leader(_)) && !leased {
            self.forget_leader();
            self.handle_election_timeout();
        }
        self.flush();
    }
}
