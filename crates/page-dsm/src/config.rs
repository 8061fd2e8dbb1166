//! Settings on which all nodes of a memory must agree.

use serde::{Deserialize, Serialize};

use crate::{ConfigError, NodeId, NodeSet, PageId, Time};

/// How a memory is shared. All of its nodes use the same values.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Config {
    /// Number of nodes, 1 to 64.
    pub nodes: u8,
    /// Number of pages.
    pub pages: u32,
    /// How the manager of a page is determined.
    pub manager: Manager,
    /// Minimum time for which a node keeps a page once it has received it. With a value above 0,
    /// each node can make progress before the next one takes the page away.
    pub hold: Time,
    /// Number of nodes that store each value before others can read it. With `copies`, no page is
    /// lost until that many nodes are lost; 1 means no redundancy.
    pub copies: u8,
    /// The protocol rule to break.
    #[cfg(feature = "mutation")]
    pub mutation: Option<Mutation>,
}

/// The node that tracks a page and decides which node receives it next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Manager {
    /// Always the same node, as determined by the page's address.
    Fixed(Spread),
    /// The latest writer of the page; others find it by following the chain of writers. The first
    /// manager is determined by the address.
    Dynamic(Spread),
}

/// The manager of each page as long as no node is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Spread {
    /// Assigns managers by a hash of the page's number.
    Hashed,
    /// Each node manages an equally large block of consecutive pages.
    Blocks,
    /// One node manages all pages: the worst case of a hash.
    Central,
}

/// A rule of the protocol that can be broken on purpose.
#[cfg_attr(
    not(feature = "mutation"),
    expect(unreachable_pub, reason = "exported with the feature only")
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Mutation {
    /// The manager serves the next request without waiting until the receiver of a page confirms.
    NoConfirmation,
    /// A writer begins before all copies are invalidated.
    NoAcknowledgement,
    /// After a loss, a copy that was handed to a lost node counts as the latest value.
    TrustOldCopies,
}

impl Config {
    /// A memory of `pages` pages for `nodes` nodes, whose managers are fixed by a hash.
    #[must_use]
    pub fn new(nodes: u8, pages: u32) -> Self {
        Self {
            nodes,
            pages,
            manager: Manager::Fixed(Spread::Hashed),
            hold: 0,
            copies: 1,
            #[cfg(feature = "mutation")]
            mutation: None,
        }
    }

    pub(crate) fn check(&self, me: NodeId) -> Result<(), ConfigError> {
        match self.nodes {
            1..=NodeSet::MAX if me.0 < self.nodes => Ok(()),
            1..=NodeSet::MAX => Err(ConfigError::NotOneOfThem(me)),
            nodes => Err(ConfigError::Nodes(nodes)),
        }
    }

    pub(crate) fn is_dynamic(&self) -> bool {
        matches!(self.manager, Manager::Dynamic(_))
    }

    /// The first manager of a page, among the remaining nodes.
    pub(crate) fn home(&self, page: PageId, lost: NodeSet) -> NodeId {
        let left = NodeSet::first(self.nodes).minus(lost);
        let count = left.len().max(1);
        let (Manager::Fixed(spread) | Manager::Dynamic(spread)) = self.manager;
        let place = match spread {
            Spread::Hashed => usize::try_from(mix(page) >> 33).unwrap_or(0) % count,
            Spread::Blocks => {
                let place = u64::from(page.0) * count as u64 / u64::from(self.pages.max(1));
                usize::try_from(place).unwrap_or(0)
            }
            Spread::Central => 0,
        };
        left.iter().nth(place).unwrap_or(NodeId(0))
    }

    #[cfg(feature = "mutation")]
    pub(crate) fn breaks(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    #[cfg(not(feature = "mutation"))]
    #[expect(clippy::unused_self, reason = "as with the feature")]
    pub(crate) fn breaks(&self, _: Mutation) -> bool {
        false
    }
}

/// Fibonacci hashing (Knuth, volume 3, section 6.4).
fn mix(page: PageId) -> u64 {
    (u64::from(page.0) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
