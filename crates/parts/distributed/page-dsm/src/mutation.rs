//! Deliberate protocol bugs, for checking that the exhaustive search detects them.

use serde::{Deserialize, Serialize};

use crate::rules::{Rules, Standard};
use crate::{NodeId, NodeSet};

/// A protocol bug that can be injected for mutation testing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Mutation {
    /// The manager serves the next request without waiting until the receiver of a page confirms.
    NoConfirmation,
    /// A node starts writing without waiting until all other copies are invalidated.
    NoAcknowledgement,
    /// Recovery treats an old copy as current even though the page was since granted to a writer
    /// that failed.
    TrustOldCopies,
}

/// Each mutation overrides the rules that it breaks, and delegates all others to `Standard`.
impl Rules for Option<Mutation> {
    fn confirmation_to_await(&self, requester: NodeId) -> Option<NodeId> {
        match self {
            Some(Mutation::NoConfirmation) => None,
            _ => Standard.confirmation_to_await(requester),
        }
    }

    fn accepts_confirmation(&self, awaited: Option<NodeId>, from: NodeId) -> bool {
        match self {
            Some(Mutation::NoConfirmation) => true,
            _ => Standard.accepts_confirmation(awaited, from),
        }
    }

    fn may_write(&self, invalidated: NodeSet, copies: NodeSet) -> bool {
        match self {
            Some(Mutation::NoAcknowledgement) => true,
            _ => Standard.may_write(invalidated, copies),
        }
    }

    fn accepts_acknowledgement(&self, invalidated: Option<NodeSet>, from: NodeId) -> bool {
        match self {
            Some(Mutation::NoAcknowledgement) => true,
            _ => Standard.accepts_acknowledgement(invalidated, from),
        }
    }

    fn is_relinquished_copy_current(&self, taker: NodeId, failed: NodeSet) -> bool {
        match self {
            Some(Mutation::TrustOldCopies) => true,
            _ => Standard.is_relinquished_copy_current(taker, failed),
        }
    }
}
