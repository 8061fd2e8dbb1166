//! Cluster membership and quorum calculations (Ongaro 2014, chapter 4).

use alloc::collections::BTreeSet;

use smallvec::SmallVec;

use crate::error::MembershipError;
use crate::{Index, NodeId};

/// The cluster configuration. During a change it holds both the old and the new voters (joint
/// consensus, section 6).
///
/// ```
/// use raft_log::Membership;
///
/// let members = Membership::of([1, 2, 3]);
/// assert!(members.has_quorum(|id| id <= 2));
/// assert!(!members.has_quorum(|id| id == 3));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Membership {
    /// The voters. In a joint membership, these are the new voters.
    pub voters: BTreeSet<NodeId>,
    /// The old voters of a joint membership. Empty if the membership is not joint.
    pub outgoing: BTreeSet<NodeId>,
    /// Servers that receive the log but do not vote. A learner that is also in `outgoing` keeps
    /// voting until the change is complete.
    pub learners: BTreeSet<NodeId>,
    /// Voters that store no commands and never become leader. They need only the index and term of
    /// each entry to vote and to acknowledge appends.
    pub witnesses: BTreeSet<NodeId>,
}

/// The outcome of an election, given the votes received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    /// A majority granted the vote. A joint membership needs a majority of both voter sets.
    Won,
    /// A majority is no longer possible.
    Lost,
    /// The outcome depends on votes that have not arrived yet.
    Open,
}

impl Membership {
    /// Maximum number of servers in a cluster, including old and new ones during a change.
    pub const MEMBERS_MAX: usize = 127;

    /// Creates a membership with the given voters, and no learners or witnesses.
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Returns whether a change is in progress.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether `id` is a voter.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Returns whether `id` votes without storing commands.
    pub(crate) fn is_witness(&self, id: NodeId) -> bool {
        self.witnesses.contains(&id)
    }

    /// Returns whether `id` may be elected.
    pub(crate) fn may_lead(&self, id: NodeId) -> bool {
        self.is_voter(id) && !self.is_witness(id)
    }

    /// Returns all servers that receive the log.
    pub fn members(&self) -> BTreeSet<NodeId> {
        let voters = self.voters.union(&self.outgoing);
        voters.chain(&self.learners).copied().collect()
    }

    /// Checks that a cluster can run with this membership.
    ///
    /// # Errors
    ///
    /// If there are too many members, no voters or a majority of witnesses, or a server has
    /// conflicting roles.
    pub fn validate(&self) -> Result<(), MembershipError> {
        let sets = [
            &self.voters,
            &self.outgoing,
            &self.learners,
            &self.witnesses,
        ];
        if sets.iter().any(|set| set.len() > Self::MEMBERS_MAX)
            || self.members().len() > Self::MEMBERS_MAX
        {
            return Err(MembershipError::TooMany);
        }
        let witnesses = self.voters.intersection(&self.witnesses).count();
        // Every quorum must include a server that stores the commands.
        if witnesses > self.voters.len() / 2 || self.voters.len() == witnesses {
            return Err(MembershipError::NoVoter);
        }
        if let Some(&id) = self.voters.intersection(&self.learners).next() {
            return Err(MembershipError::VoterAndLearner(id));
        }
        match self.witnesses.iter().find(|id| !self.is_voter(**id)) {
            Some(&id) => Err(MembershipError::WitnessWithoutVote(id)),
            None => Ok(()),
        }
    }

    /// Returns the joint membership for a change to `target`, or `target` itself if the voters stay
    /// the same.
    ///
    /// # Errors
    ///
    /// If `target` is joint or invalid, or a server would become or stop being a
    /// witness.
    pub(crate) fn transition_to(&self, target: &Self) -> Result<Self, MembershipError> {
        target.validate()?;
        if target.is_joint() {
            return Err(MembershipError::Joint);
        }
        let changed = self
            .members()
            .intersection(&target.members())
            .copied()
            .find(|&id| self.is_witness(id) != target.is_witness(id));
        if let Some(id) = changed {
            return Err(MembershipError::WitnessChangesRole(id));
        }
        // Learners do not affect quorums, so changing them needs no joint phase.
        if self.voters == target.voters {
            return Ok(target.clone());
        }
        let joint = Self {
            outgoing: self.voters.clone(),
            witnesses: self.witnesses.union(&target.witnesses).copied().collect(),
            ..target.clone()
        };
        joint.validate().map(|()| joint)
    }

    /// Returns this membership without its outgoing voters.
    pub(crate) fn leave_joint(&self) -> Self {
        Self {
            voters: self.voters.clone(),
            outgoing: BTreeSet::new(),
            learners: self.learners.clone(),
            witnesses: self.witnesses.intersection(&self.voters).copied().collect(),
        }
    }

    /// Returns the highest index that a quorum has reached, given each voter's index. A joint
    /// membership needs a majority of both voter sets.
    pub(crate) fn quorum_index(&self, value: impl Fn(NodeId) -> u64) -> Index {
        let incoming = majority_index(&self.voters, &value);
        if self.is_joint() {
            // With both majorities required, neither the old nor the new voters can decide alone
            // (section 6).
            incoming.min(majority_index(&self.outgoing, &value))
        } else {
            incoming
        }
    }

    /// Returns whether the voters that satisfy `predicate` form a quorum. A joint membership needs
    /// a majority of both voter sets.
    pub fn has_quorum(&self, predicate: impl Fn(NodeId) -> bool) -> bool {
        self.quorum_index(|id| u64::from(predicate(id))) == 1
    }

    /// Counts the votes of an election. `vote` returns a server's vote, or `None` if the server has
    /// not responded.
    pub(crate) fn tally(&self, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        if self.has_quorum(|id| vote(id) == Some(true)) {
            VoteResult::Won
        } else if self.has_quorum(|id| vote(id) != Some(false)) {
            VoteResult::Open
        } else {
            VoteResult::Lost
        }
    }
}

/// Returns the highest value that a majority of `set` has reached, or 0 if the set is empty.
fn majority_index(set: &BTreeSet<NodeId>, value: &impl Fn(NodeId) -> u64) -> u64 {
    // Insertion sort that keeps the largest `n / 2 + 1` values. The smallest of them is the result.
    let mut highest: SmallVec<u64, 8> = SmallVec::new();
    highest.resize(set.len() / 2 + 1, 0);
    for id in set {
        let mut value = value(*id);
        for slot in &mut highest {
            if value > *slot {
                core::mem::swap(slot, &mut value);
            }
        }
    }
    highest.pop().filter(|_| !set.is_empty()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn quorum_index_matches_counting(values in prop::collection::vec(0u64..9, 1..12)) {
            let ids = 0..u64::try_from(values.len()).unwrap();
            let fast = Membership::of(ids).quorum_index(|id| values[usize::try_from(id).unwrap()]);
            let by_majority = |limit: &u64| {
                values.iter().filter(|value| *value >= limit).count() > values.len() / 2
            };
            let slow = (0..9).filter(by_majority).max().unwrap();
            prop_assert_eq!(fast, slow);
        }
    }

    #[test]
    fn joint_quorum_needs_both_majorities() {
        let old = Membership::of([1, 2, 3]);
        let joint = old.transition_to(&Membership::of([3, 4, 5])).unwrap();
        assert!(joint.is_joint());
        assert!(!joint.has_quorum(|id| [1, 2].contains(&id)));
        assert!(!joint.has_quorum(|id| [4, 5].contains(&id)));
        assert!(joint.has_quorum(|id| [1, 3, 4].contains(&id)));
        assert_eq!(
            joint.tally(|id| (id > 3).then_some(false)),
            VoteResult::Lost
        );
        assert_eq!(joint.leave_joint(), Membership::of([3, 4, 5]));
    }

    #[test]
    fn outgoing_witness_stays_one_and_a_target_cannot_be_joint() {
        let mut old = Membership::of([1, 2, 3]);
        old.witnesses.insert(3);
        let joint = old.transition_to(&Membership::of([1])).unwrap();
        assert!(joint.is_witness(3));
        assert_eq!(old.transition_to(&joint), Err(MembershipError::Joint));
    }

    #[test]
    fn invalid_memberships_are_rejected() {
        let three = Membership::of([1, 2, 3]);
        let mut overlapping = Membership::of([1]);
        overlapping.learners.insert(1);
        assert_eq!(
            three.transition_to(&overlapping),
            Err(MembershipError::VoterAndLearner(1))
        );
        let mut with_witness = three.clone();
        with_witness.witnesses.insert(3);
        assert_eq!(
            three.transition_to(&with_witness),
            Err(MembershipError::WitnessChangesRole(3))
        );
        with_witness.witnesses.insert(2);
        assert_eq!(with_witness.validate(), Err(MembershipError::NoVoter));
        assert_eq!(
            Membership::default().validate(),
            Err(MembershipError::NoVoter)
        );
    }
}
