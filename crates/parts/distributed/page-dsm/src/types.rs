//! Basic types for node IDs, page IDs and access rights.

use serde::{Deserialize, Serialize};

/// The zero-based ID of a node. A node is one of the processes that share the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u8);

/// The zero-based index of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PageId(pub u32);

/// A timestamp or duration. The caller chooses the unit and the epoch.
pub type Time = u64;

/// A node's access right to a page.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Access {
    /// No access. Threads that touch the page must wait.
    #[default]
    None,
    /// Read-only access. Other nodes may have copies.
    Read,
    /// Read and write access. No other node has a copy.
    Write,
}

/// A set of nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeSet(u64);

impl NodeSet {
    /// The maximum number of nodes in a set.
    pub const MAX: u8 = 64;
    /// The empty set.
    pub const EMPTY: Self = Self(0);

    /// Returns the set of nodes `0..count`. `count` is capped at [`MAX`](Self::MAX).
    #[must_use]
    pub fn first(count: u8) -> Self {
        (0..count.min(Self::MAX)).map(NodeId).collect()
    }

    /// Returns this set with `node` added.
    #[must_use]
    pub fn with(self, node: NodeId) -> Self {
        Self(self.0 | node_bit_mask(node))
    }

    /// Returns this set with `node` removed.
    #[must_use]
    pub fn without(self, node: NodeId) -> Self {
        Self(self.0 & !node_bit_mask(node))
    }

    /// Returns the union of both sets.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the nodes of this set that are not in the other.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether the node is in the set.
    #[must_use]
    pub fn contains(self, node: NodeId) -> bool {
        self.0 & node_bit_mask(node) != 0
    }

    /// Returns whether the other set is a subset of this one.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the number of nodes.
    #[must_use]
    pub fn len(self) -> usize {
        usize::try_from(self.0.count_ones()).unwrap_or(0)
    }

    /// Iterates over the nodes in ascending order.
    pub fn iter(self) -> impl Iterator<Item = NodeId> {
        let mut left = self.0;
        std::iter::from_fn(move || {
            let next = left.trailing_zeros();
            left &= left.wrapping_sub(1);
            (next < u64::BITS).then(|| NodeId(u8::try_from(next).unwrap_or(Self::MAX)))
        })
    }
}

impl FromIterator<NodeId> for NodeSet {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        nodes.into_iter().fold(Self::EMPTY, Self::with)
    }
}

/// Returns the bit mask of a node, or 0 if its ID is out of range.
fn node_bit_mask(node: NodeId) -> u64 {
    1u64.checked_shl(u32::from(node.0)).unwrap_or(0)
}
