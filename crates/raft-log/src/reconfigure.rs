//! Changes of membership by joint consensus (section 6; Ongaro 2014, section 4.3).

use alloc::sync::Arc;

use crate::mutation::broken;
use crate::raft::Raft;
use crate::role::Role;
use crate::{Index, Membership, Payload, ProposeError, Time};

impl Raft {
    /// Changes the membership to `target`, through a joint one if the voters change; each applies
    /// from its entry on. The leader leaves the joint one automatically, and steps down if it is
    /// not a voter of the new one. Add servers as learners first: a voter with an empty log counts
    /// from the start.
    ///
    /// # Errors
    ///
    /// [`ProposeError`]; nothing changes then.
    pub fn change_membership(
        &mut self,
        now: Time,
        target: &Membership,
    ) -> Result<Index, ProposeError> {
        self.advance(now);
        self.may_propose()?;
        let settled =
            self.log.membership_index() <= self.commit && !self.log.membership().is_joint();
        let ready = settled && self.has_committed_in_term();
        if !ready && !broken!(self.options, OverlappingChanges) {
            return Err(ProposeError::ChangePending);
        }
        let mut next = self.log.membership().before(target)?;
        if broken!(self.options, NoJointPhase) {
            next = next.leave();
        }
        let index = self.append_membership(next);
        self.flush();
        Ok(index)
    }

    fn append_membership(&mut self, membership: Membership) -> Index {
        let mut others = membership.members();
        others.remove(&self.options.id);
        let at = self.append_own(Payload::Membership(Arc::new(membership)));
        if let Role::Leader(leader) = &mut self.role {
            leader.followers.set(others, at.index);
        }
        self.replicate_to_all();
        at.index
    }

    /// Leaves a committed joint membership; a leader that is no longer a voter steps down.
    pub(crate) fn continue_change(&mut self) {
        let membership = self.log.membership();
        if self.log.membership_index() > self.commit || !matches!(self.role, Role::Leader(_)) {
            return;
        }
        if membership.is_joint() {
            let next = membership.leave();
            self.append_membership(next);
            // If the leader is the only voter, this may commit immediately.
            self.advance_commit();
        } else if !membership.is_voter(self.options.id) {
            self.broadcast_commit();
            self.become_follower(self.hard.term, None);
        }
    }
}
