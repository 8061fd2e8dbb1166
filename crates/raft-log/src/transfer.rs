//! Transferring the leadership (Ongaro 2014, section 3.10), and forgetting a leader.

use crate::raft::Raft;
use crate::role::Role;
use crate::{Body, NodeId, ProposeError, Time};

/// A transfer in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    pub(crate) target: NodeId,
    /// When the transfer is given up, and proposals are accepted again.
    pub(crate) deadline: Time,
}

impl Raft {
    /// Asks `target` to take over as soon as it has the whole log. Proposals are rejected
    /// meanwhile, for at most one election timeout; leases end with this leader's term.
    ///
    /// # Errors
    ///
    /// [`ProposeError`] if this server is not the leader, or the target cannot become it.
    pub fn transfer(&mut self, now: Time, target: NodeId) -> Result<(), ProposeError> {
        self.advance(now);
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

    /// Notifies the target once it has all entries.
    pub(crate) fn continue_transfer(&mut self, from: NodeId) {
        let last = self.log.last().index;
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let wanted = leader
            .transfer
            .as_ref()
            .is_some_and(|transfer| transfer.target == from);
        let ready = leader
            .followers
            .get(from)
            .is_some_and(|progress| progress.matched == last);
        if wanted && ready {
            self.send(from, Body::TimeoutNow);
        }
    }

    /// The leader asks this server to take over.
    pub(crate) fn handle_timeout_now(&mut self) {
        if matches!(self.role, Role::Follower) && self.may_campaign() {
            self.restart_election_timer();
            self.start_campaign(false, true);
        }
    }

    /// Forgets the leader, because the caller knows that it has stopped: this server may then vote
    /// immediately. Ignored with leases, which rely on this server's not voting.
    pub fn forget_leader(&mut self) {
        if self.options.lease_drift_percent.is_none() && !matches!(self.role, Role::Leader(_)) {
            self.leader = None;
            self.contact = None;
        }
    }

    /// Stands for election now, if this server may be elected and is not the leader. The caller
    /// must know that the leader has stopped, which is also forgotten. With leases this has no
    /// effect within an election timeout of the leader's last message: the leader may rely on this
    /// server's not voting, and standing would give the vote to itself.
    pub fn campaign(&mut self, now: Time) {
        self.advance(now);
        self.forget_leader();
        let leased = self.options.lease_drift_percent.is_some() && self.has_active_leader();
        if !matches!(self.role, Role::Leader(_)) && !leased {
            self.election_timeout();
        }
        self.flush();
    }
}
