//! Changes of membership by joint consensus (section 6; Ongaro 2014, section 4.3).

use alloc::sync::Arc;

use crate::error::ProposeError;
use crate::raft::Raft;
use crate::role::Role;
use crate::rules::Rules;
use crate::{Index, Membership, Payload, Time};

impl Raft {
    /// Changes the cluster membership to `target`.
    ///
    /// If the voters change, the cluster first enters a joint membership, which the leader later
    /// leaves automatically. Each membership takes effect as soon as its entry is appended. A
    /// leader that is not a voter in `target` steps down when the change is committed.
    ///
    /// Add new servers as learners first. A new voter counts towards the quorum size immediately,
    /// even while its log is still empty.
    ///
    /// # Errors
    ///
    /// If [`propose`](Self::propose) would fail, `target` is invalid, another change is in
    /// progress, or the leader has not yet committed an entry in its term. The membership is then
    /// unchanged.
    pub fn change_membership(
        &mut self,
        now: Time,
        target: &Membership,
    ) -> Result<Index, ProposeError> {
        self.advance_clock(now);
        self.check_can_propose()?;
        let rules = self.options.rules();
        if !rules.may_change_membership(&self.log, self.commit, self.has_committed_in_term()) {
            return Err(ProposeError::ChangePending);
        }
        let next = rules.next_membership(self.log.membership(), target)?;
        let index = self.append_membership(next);
        self.flush();
        Ok(index)
    }

    fn append_membership(&mut self, membership: Membership) -> Index {
        let mut others = membership.members();
        others.remove(&self.options.id);
        let at = self.append_as_leader(Payload::Membership(Arc::new(membership)));
        if let Role::Leader(leader) = &mut self.role {
            leader.followers.set(others, at.index);
        }
        self.replicate_to_all();
        at.index
    }

    /// Continues a membership change once its latest entry is committed. The leader leaves a joint
    /// membership, or else steps down if it is no longer a voter.
    pub(crate) fn advance_membership_change(&mut self) {
        let membership = self.log.membership();
        if self.log.membership_index() > self.commit || !matches!(self.role, Role::Leader(_)) {
            return;
        }
        if membership.is_joint() {
            let next = membership.leave_joint();
            self.append_membership(next);
            // If the leader is the only voter, this may commit immediately.
            self.advance_commit();
        } else if !membership.is_voter(self.options.id) {
            // A removed leader serves until its removal is committed (Ongaro 2014, section 4.2.2).
            // It announces that commit before it steps down.
            self.broadcast_commit();
            self.become_follower(self.hard_state.term, None);
        }
    }
}
