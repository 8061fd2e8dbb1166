//! Messages between nodes.

use serde::{Deserialize, Serialize};

use super::snapshot::SavedPage;
use crate::{Access, NodeId, NodeSet, PageId};

/// A protocol message. The set of failed nodes acts as an epoch: receivers ignore messages that
/// were sent before a failure they know of.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Message<P> {
    /// The nodes that the sender knows to have failed or left.
    pub lost: NodeSet,
    /// The protocol message itself.
    pub body: Body<P>,
}

/// The contents of a message.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Body<P> {
    /// Asks a page's manager for access to the page.
    Request {
        /// The requested page.
        page: PageId,
        /// Whether write access is requested.
        write: bool,
        /// The requesting node. It differs from the sender if the request was forwarded.
        origin: NodeId,
        /// The page version at which the receiver became the page's manager, as far as the sender
        /// knows.
        since: u64,
    },
    /// Sent by the manager to tell the owner to send the page to the requester.
    Fetch {
        /// The requesting node.
        to: NodeId,
        /// The access right to pass on to the requesting node.
        grant: Grant,
    },
    /// Grants the requester access to a page. Includes the contents unless the requester already
    /// has a valid copy.
    Give {
        /// The granted access right.
        grant: Grant,
        /// The page's contents, unless the receiver has them.
        contents: Option<P>,
    },
    /// Sent by the manager to tell a node to drop its copy, because another node is about to write.
    Invalidate {
        /// The page to invalidate.
        page: PageId,
        /// The next writer.
        writer: NodeId,
        /// The version that the page will have once the next writer has been granted access.
        version: u64,
    },
    /// Acknowledges an `Invalidate`. It is sent to the next writer.
    Gone {
        /// The invalidated page.
        page: PageId,
    },
    /// Tells the manager that the page has arrived, so that it can serve the next request.
    Confirm {
        /// The page that has arrived.
        page: PageId,
    },
    /// Sent by a leaving node to ask the receiver to take ownership of a page.
    Offer {
        /// The offered page.
        page: PageId,
    },
    /// Asks a replica node to store copies of the sender's modified pages.
    Keep {
        /// The number of the batch.
        batch: u64,
        /// The page copies to store.
        pages: Vec<SavedPage<P>>,
    },
    /// Sent by a replica node to acknowledge a `Keep`.
    Kept {
        /// The number of the stored batch.
        batch: u64,
    },
    /// Rejects an `Offer`, because the sender is leaving too.
    Decline {
        /// The declined page.
        page: PageId,
    },
    /// Announces that the leaving sender has transferred all its pages.
    Farewell {
        /// Number of pages transferred to the receiver since the last node failure.
        pages: u64,
    },
    /// Acknowledges a `Farewell` once all the transferred pages have arrived.
    Goodbye,
    /// Sent to each manager after a node failure. Describes the sender's copies of the pages that
    /// the receiver manages.
    Report(Vec<Report>),
    /// Sent by each manager to every node after a node failure. Carries the result of recovering
    /// the manager's pages.
    Verdict {
        /// Pages whose latest values are lost.
        lost: Vec<PageId>,
        /// The pages that the receiver now owns, each with its version. The receiver's copies are
        /// current, even if the pages were in transit to other nodes.
        restored: Vec<(PageId, u64)>,
    },
    /// Acknowledges a `Verdict`. The manager serves no requests until every node has acknowledged.
    Heard,
}

/// A grant of read or write access to a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The granted page.
    pub page: PageId,
    /// Whether the page may be written.
    pub write: bool,
    /// The page's version, which is the number of writers that it has had.
    pub version: u64,
    /// Nodes whose copies must be invalidated before the writer begins.
    pub copies: NodeSet,
    /// The manager, which expects a confirmation.
    pub manager: NodeId,
}

/// The state of a page on one node at the time when that node learns of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Report {
    /// The reported page.
    pub page: PageId,
    /// The version of the node's copy, even if the copy has been invalidated.
    pub version: u64,
    /// The node's access right to the page.
    pub access: Access,
    /// Whether this node is the owner.
    pub owns: bool,
    /// The writer for which the node gave up its copy, if any.
    pub taker: Option<NodeId>,
    /// The replication batch number, if the reported copy is a replica stored for another node.
    pub batch: Option<u64>,
}
