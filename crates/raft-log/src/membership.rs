//! The members of the cluster, and majorities of them (Ongaro 2014, chapter 4).

use alloc::collections::BTreeSet;

use smallvec::SmallVec;

use crate::{Index, NodeId};

/// The servers of a cluster; while it changes, of both the old and the new (joint consensus).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Membership {
    /// The voters; in a joint membership, the new ones.
    pub voters: BTreeSet<NodeId>,
    /// In a joint membership, the old voters; otherwise empty.
    pub outgoing: BTreeSet<NodeId>,
    /// Servers that receive the log but do not vote. One that is also outgoing still votes until
    /// the change is complete.
    pub learners: BTreeSet<NodeId>,
    /// Voters that store no commands and never lead: they vote and acknowledge by position alone.
    pub witnesses: BTreeSet<NodeId>,
}

/// Why a [`Membership`] is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// No server could lead, or there is a majority in which none could.
    #[error("too few voters store the log: witnesses would be a majority")]
    NoVoter,
    /// More members than [`Membership::MEMBERS_MAX`].
    #[error("too many members")]
    TooMany,
    /// The start or the target of a change is itself joint.
    #[error("one end of a change is itself joint")]
    Joint,
    /// A server is both voter and learner.
    #[error("server {0} is both voter and learner")]
    VoterAndLearner(NodeId),
    /// A witness must be a voter.
    #[error("witness {0} is not a voter")]
    WitnessWithoutVote(NodeId),
    /// Another role needs the commands that a witness lacks: remove it, and add a server with an
    /// empty log.
    #[error("server {0} cannot stop or start being a witness")]
    WitnessChangesRole(NodeId),
}

/// The state of a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tally {
    /// A majority agrees; in a joint membership, a majority of both sets.
    Won,
    /// A majority is no longer possible.
    Lost,
    /// The result depends on missing answers.
    Open,
}

impl Membership {
    /// Maximum number of servers in a cluster, including old and new ones during a change.
    pub const MEMBERS_MAX: usize = 127;

    /// A membership with only these voters.
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Whether a change is in progress.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether `id` is a voter.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether `id` votes without storing commands.
    pub fn is_witness(&self, id: NodeId) -> bool {
        self.witnesses.contains(&id)
    }

    /// Whether `id` may be elected.
    pub fn may_lead(&self, id: NodeId) -> bool {
        self.is_voter(id) && !self.is_witness(id)
    }

    /// All servers that receive the log.
    pub fn members(&self) -> BTreeSet<NodeId> {
        let voters = self.voters.union(&self.outgoing);
        voters.chain(&self.learners).copied().collect()
    }

    /// # Errors
    ///
    /// [`MembershipError`] if this is not valid for a whole cluster.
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

    /// The membership between this one and `target`: joint unless the voters stay the same.
    ///
    /// # Errors
    ///
    /// [`MembershipError`] if one of the two is joint, or the change is not possible.
    pub fn toward(&self, target: &Self) -> Result<Self, MembershipError> {
        if self.is_joint() {
            return Err(MembershipError::Joint);
        }
        self.before(target)
    }

    /// Like `toward`, without a check whether a change is in progress.
    pub(crate) fn before(&self, target: &Self) -> Result<Self, MembershipError> {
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

    /// The membership after a joint one; any other one is returned unchanged.
    pub fn leave(&self) -> Self {
        Self {
            voters: self.voters.clone(),
            outgoing: BTreeSet::new(),
            learners: self.learners.clone(),
            witnesses: self.witnesses.intersection(&self.voters).copied().collect(),
        }
    }

    /// The highest value that a majority has reached; in a joint membership, a majority of both
    /// sets.
    pub fn reached(&self, value: impl Fn(NodeId) -> u64) -> Index {
        let incoming = majority_reached(&self.voters, &value);
        if self.is_joint() {
            incoming.min(majority_reached(&self.outgoing, &value))
        } else {
            incoming
        }
    }

    /// Whether a majority agrees; in a joint membership, a majority of both sets.
    pub fn agreed(&self, yes: impl Fn(NodeId) -> bool) -> bool {
        self.reached(|id| u64::from(yes(id))) == 1
    }

    /// The state of a vote, where `vote` returns the answer of each server.
    pub fn tally(&self, vote: impl Fn(NodeId) -> Option<bool>) -> Tally {
        if self.agreed(|id| vote(id) == Some(true)) {
            Tally::Won
        } else if self.agreed(|id| vote(id) != Some(false)) {
            Tally::Open
        } else {
            Tally::Lost
        }
    }
}

/// The highest value that a majority of `set` has reached; 0 for an empty set.
fn majority_reached(set: &BTreeSet<NodeId>, value: &impl Fn(NodeId) -> u64) -> u64 {
    // The higher half of the values, in descending order: sets are small.
    let mut highest: SmallVec<[u64; 8]> = SmallVec::new();
    highest.resize(set.len() / 2 + 1, 0);
    for id in set {
        let mut value = value(*id);
        for place in &mut highest {
            if value > *place {
                core::mem::swap(place, &mut value);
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
            let fast = Membership::of(ids).reached(|id| values[usize::try_from(id).unwrap()]);
            let by_majority = |limit: &u64| {
                values.iter().filter(|value| *value >= limit).count() > values.len() / 2
            };
            let slow = (0..9).filter(by_majority).max().unwrap();
            prop_assert_eq!(fast, slow);
        }
    }

    #[test]
    fn a_joint_cluster_needs_both_majorities() {
        let old = Membership::of([1, 2, 3]);
        let joint = old.toward(&Membership::of([3, 4, 5])).unwrap();
        assert!(joint.is_joint());
        assert!(!joint.agreed(|id| [1, 2].contains(&id)));
        assert!(!joint.agreed(|id| [4, 5].contains(&id)));
        assert!(joint.agreed(|id| [1, 3, 4].contains(&id)));
        assert_eq!(joint.tally(|id| (id > 3).then_some(false)), Tally::Lost);
        assert_eq!(joint.leave(), Membership::of([3, 4, 5]));
    }

    #[test]
    fn invalid_memberships_are_rejected() {
        let three = Membership::of([1, 2, 3]);
        let mut odd = Membership::of([1]);
        odd.learners.insert(1);
        assert_eq!(three.toward(&odd), Err(MembershipError::VoterAndLearner(1)));
        let mut blind = three.clone();
        blind.witnesses.insert(3);
        assert_eq!(
            three.toward(&blind),
            Err(MembershipError::WitnessChangesRole(3))
        );
        blind.witnesses.insert(2);
        assert_eq!(blind.validate(), Err(MembershipError::NoVoter));
        assert_eq!(
            Membership::default().validate(),
            Err(MembershipError::NoVoter)
        );
    }
}
