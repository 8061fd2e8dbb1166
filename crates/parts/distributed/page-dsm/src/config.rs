//! The configuration that all nodes must share.

use serde::{Deserialize, Serialize};

#[cfg(feature = "mutation")]
use crate::mutation::Mutation;
use crate::rules::Rules;
use crate::{ConfigError, NodeId, NodeSet, PageId, Time};

/// The protocol's configuration, which must be identical on all nodes.
///
/// # Examples
///
/// ```
/// use page_dsm::{Config, Manager, Placement};
///
/// // Four nodes share 256 pages, and tolerate the failure of one node.
/// let config = Config {
///     manager: Manager::Dynamic(Placement::Blocks),
///     copies: 2,
///     ..Config::new(4, 256)
/// };
/// ```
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
    /// The replication factor: the number of nodes that store a write before others can read it.
    /// Pages survive `copies - 1` node failures. Nodes that have left count towards this limit.
    pub copies: u8,
    /// A bug to inject, for mutation testing.
    #[cfg(feature = "mutation")]
    pub mutation: Option<Mutation>,
}

/// Selects each page's manager, the node that tracks the page and decides which node receives it
/// next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Manager {
    /// Each page has a fixed manager, which is determined by the page's address.
    Fixed(Placement),
    /// A page's most recent writer is its manager. Other nodes find the manager by following the
    /// chain of earlier writers. The initial manager is determined by the page's address.
    Dynamic(Placement),
}

/// How pages are assigned to their initial managers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Placement {
    /// Assigns managers by a hash of the page's number.
    Hashed,
    /// Each node manages an equally large block of consecutive pages.
    Blocks,
    /// The lowest-numbered live node manages all pages.
    Central,
}

impl Config {
    /// Creates a configuration for `nodes` nodes and `pages` pages, with fixed managers assigned by
    /// hash.
    #[must_use]
    pub fn new(nodes: u8, pages: u32) -> Self {
        Self {
            nodes,
            pages,
            manager: Manager::Fixed(Placement::Hashed),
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

    /// Returns the initial manager of a page, chosen among the nodes that have not failed.
    pub(crate) fn home(&self, page: PageId, lost: NodeSet) -> NodeId {
        let live = NodeSet::first(self.nodes).minus(lost);
        let count = live.len().max(1);
        let (Manager::Fixed(spread) | Manager::Dynamic(spread)) = self.manager;
        let index = match spread {
            Placement::Hashed => usize::try_from(fibonacci_hash(page) >> 33).unwrap_or(0) % count,
            Placement::Blocks => {
                let index = u64::from(page.0) * count as u64 / u64::from(self.pages.max(1));
                usize::try_from(index).unwrap_or(0)
            }
            Placement::Central => 0,
        };
        live.iter().nth(index).unwrap_or(NodeId(0))
    }

    /// The rules that the nodes follow.
    pub(crate) fn rules(&self) -> impl Rules + use<> {
        #[cfg(feature = "mutation")]
        return self.mutation;
        #[cfg(not(feature = "mutation"))]
        crate::rules::Standard
    }
}

/// Fibonacci hashing (Knuth, volume 3, section 6.4).
fn fibonacci_hash(page: PageId) -> u64 {
    (u64::from(page.0) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
