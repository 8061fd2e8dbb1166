//! Decides from state digests whether this replica differs from the others, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use raft_log::{Index, Membership, NodeId};
use serde::{Deserialize, Serialize};

/// The number of indexes whose digests are kept, for servers that lag.
const INDEXES_MAX: usize = 64;

/// Hashes of a replica's state after the entry `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Digest {
    /// The last applied entry.
    pub(crate) index: Index,
    /// A hash of the state that does not depend on the application's version.
    pub(crate) values: u64,
    /// The replica's version of the application.
    pub(crate) version: u32,
    /// A hash of the state that depends on the application's types. It is compared only between
    /// replicas with the same `version`.
    pub(crate) memory: Option<u64>,
}

impl Digest {
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        let memory = self.memory.zip(other.memory);
        self.values != other.values
            || self.version == other.version && memory.is_some_and(|(ours, theirs)| ours != theirs)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Digests {
    by_index: BTreeMap<Index, BTreeMap<NodeId, Digest>>,
    /// The latest log index at which a digest comparison was decided. Late reports for earlier
    /// indexes must not overturn that decision.
    decided: Index,
}

impl Digests {
    pub(crate) fn record(&mut self, node: NodeId, digest: Digest) {
        self.by_index
            .entry(digest.index)
            .or_default()
            .insert(node, digest);
        if self.by_index.len() > INDEXES_MAX {
            self.by_index.pop_first();
        }
    }

    pub(crate) fn digests_at_index(&self, index: Index) -> BTreeMap<NodeId, Digest> {
        self.by_index.get(&index).cloned().unwrap_or_default()
    }

    pub(crate) fn is_decided_after(&self, index: Index) -> bool {
        self.decided > index
    }

    /// Compares the latest digest that both nodes have reported. Returns its index if they agree.
    pub(crate) fn latest_agreement(&self, one: NodeId, other: NodeId) -> Option<Index> {
        let mut pairs = self.by_index.values().rev();
        let (one, other) = pairs.find_map(|all| all.get(&one).zip(all.get(&other)))?;
        (!one.contradicts(other)).then_some(one.index)
    }

    /// The nodes that have reported equal hashes at `index`, if they are a quorum. Otherwise none.
    pub(crate) fn agreeing_quorum(&self, index: Index, members: &Membership) -> BTreeSet<NodeId> {
        let mut by_hashes = BTreeMap::<_, BTreeSet<_>>::new();
        for (node, digest) in self.by_index.get(&index).into_iter().flatten() {
            let hashes = (digest.values, digest.memory);
            by_hashes.entry(hashes).or_default().insert(*node);
        }
        by_hashes
            .into_values()
            .find(|nodes| members.has_quorum(|id| nodes.contains(&id)))
            .unwrap_or_default()
    }

    /// Returns whether the state of `node` has diverged at `index`, or `None` if that cannot be
    /// decided yet. The digest that a quorum shares counts as correct. If there is no such digest,
    /// the digest of `leader` counts as correct, so that clients are never served two different
    /// states.
    pub(crate) fn state_differs_at(
        &mut self,
        node: NodeId,
        index: Index,
        members: &Membership,
        leader: Option<NodeId>,
    ) -> Option<bool> {
        let all = self
            .by_index
            .get(&index)
            .filter(|_| index >= self.decided)?;
        let own = all.get(&node)?;
        // A digest supports `winner` only if it also contradicts `loser`. A digest from another
        // application version may contradict neither, and is then not counted.
        let outvotes = |winner: &Digest, loser: &Digest| {
            members.has_quorum(|id| {
                all.get(&id)
                    .is_some_and(|it| !it.contradicts(winner) && it.contradicts(loser))
            })
        };
        let mut opponents = all
            .iter()
            .filter(|(_, other)| other.contradicts(own) && !outvotes(own, other));
        let differs = opponents
            .clone()
            .any(|(id, other)| Some(*id) == leader || outvotes(other, own));
        if !differs
            && (opponents.next().is_some() || !members.has_quorum(|id| all.contains_key(&id)))
        {
            return None;
        }
        self.decided = index;
        Some(differs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_digest_takes_precedence_over_the_leaders() {
        let members = Membership::of([1, 2, 3]);
        // Each case lists the version and hash that servers 1, 2 and 3 have reported, and whether
        // servers 1 and 2 count as diverged. Server 1 is the leader.
        for (reports, expected) in [
            (&[(0, 7)][..], [None, None]),
            (&[(0, 7), (0, 8)], [None, Some(true)]),
            (&[(0, 7), (1, 8)], [Some(false), Some(false)]),
            (&[(0, 7), (0, 8), (0, 8)], [Some(true), Some(false)]),
            (&[(0, 7), (0, 8), (0, 7)], [Some(false), Some(true)]),
            (&[(0, 7), (0, 8), (0, 9)], [None, Some(true)]),
        ] {
            let mut digests = Digests::default();
            for (node, &(version, hash)) in (1..).zip(reports) {
                digests.record(
                    node,
                    Digest {
                        index: 5,
                        values: 0,
                        version,
                        memory: Some(hash),
                    },
                );
            }
            let found = [1, 2].map(|node| digests.state_differs_at(node, 5, &members, Some(1)));
            assert_eq!(found, expected, "{reports:?}");
        }
    }
}
