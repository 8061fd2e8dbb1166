//! The rules that keep pages coherent, with one method per rule.

use crate::{NodeId, NodeSet};

/// The correct protocol, which uses the default implementation of every rule.
pub(crate) struct Standard;

impl Rules for Standard {}

pub(crate) trait Rules {
    /// A manager serves the next request for a page only after the last requester has confirmed
    /// that it has the page. Returns the node that the manager waits for.
    fn confirmation_to_await(&self, requester: NodeId) -> Option<NodeId> {
        Some(requester)
    }

    /// Returns whether the manager accepts a confirmation from the node `from`. Only the node that
    /// the manager is waiting for may confirm.
    fn accepts_confirmation(&self, awaited: Option<NodeId>, from: NodeId) -> bool {
        awaited == Some(from)
    }

    /// A writer begins once all other copies are invalidated. Their holders could otherwise read
    /// stale data.
    fn may_write(&self, invalidated: NodeSet, copies: NodeSet) -> bool {
        invalidated.includes(copies)
    }

    /// Returns whether a writer accepts an invalidation acknowledgement from the node `from`. Each
    /// node may acknowledge only once, and only while the write is pending. `invalidated` is `None`
    /// if no write is pending.
    fn accepts_acknowledgement(&self, invalidated: Option<NodeSet>, from: NodeId) -> bool {
        invalidated.is_some_and(|nodes| !nodes.contains(from))
    }

    /// A copy that was handed to a writer is still current only if that writer is alive. A failed
    /// writer may have modified the page.
    fn is_relinquished_copy_current(&self, taker: NodeId, failed: NodeSet) -> bool {
        !failed.contains(taker)
    }
}
