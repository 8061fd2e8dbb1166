//! Configuration errors and protocol errors.

use crate::{NodeId, PageId};

/// An invalid configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Too few or too many nodes.
    #[error("invalid number of nodes: {0}; use 1 to 64")]
    Nodes(u8),
    /// The ID of this node is not one of the configured node IDs.
    #[error("node {} is not among the configured ones", .0.0)]
    NotOneOfThem(NodeId),
}

/// A protocol violation. The offending message was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The message names a node that does not exist.
    #[error("node {} does not exist", .0.0)]
    NoSuchNode(NodeId),
    /// The message names a page that does not exist.
    #[error("page {} does not exist", .0.0)]
    NoSuchPage(PageId),
    /// The given peer has declared this node failed. This node must stop.
    #[error("node {} says that this node is lost", .0.0)]
    Excluded(NodeId),
    /// A grant or acknowledgement arrived without a matching request.
    #[error("node {} sent page {} without a request", from.0, page.0)]
    Unasked {
        /// The node that sent the grant.
        from: NodeId,
        /// The page that was not requested.
        page: PageId,
    },
    /// A message refers to a departure that is not in progress.
    #[error("node {} answered a departure, but nobody is leaving", .0.0)]
    NoDeparture(NodeId),
    /// A page was requested from a node that does not have it.
    #[error("node {} wants page {}, which is not here", from.0, page.0)]
    NotHere {
        /// The node that sent the request.
        from: NodeId,
        /// The requested page.
        page: PageId,
    },
    /// A request or an answer arrived twice.
    #[error("node {} repeated a message about page {}", from.0, page.0)]
    Twice {
        /// The node that sent the duplicate.
        from: NodeId,
        /// The page that the duplicate refers to.
        page: PageId,
    },
}
