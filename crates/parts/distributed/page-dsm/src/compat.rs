//! Deprecated aliases for items that have been renamed or moved.

use crate::release::{Merge, ReleaseNode};
use crate::{Memory, Node, NodeId, PageId, PageStatus, ProtocolError, Time};

// `#[deprecated]` has no effect on a re-export, so the re-exported names below cause no warning.
// They are not type aliases, because a type alias supports neither `use Enum::Variant` nor traits,
// and because an alias with the same name as its target would make two glob imports ambiguous.
pub(crate) mod root {
    #[deprecated(since = "0.1.1", note = "use `PageStatus`")]
    #[doc(hidden)]
    pub type Holding = crate::PageStatus;
    /// Deprecated: use `Placement`.
    #[doc(hidden)]
    pub use crate::Placement as Spread;
    /// Deprecated: use `protocol::Body`.
    #[doc(hidden)]
    pub use crate::protocol::Body;
    /// Deprecated: use `protocol::Grant`.
    #[doc(hidden)]
    pub use crate::protocol::Grant;
    /// Deprecated: use `protocol::Report`.
    #[doc(hidden)]
    pub use crate::protocol::Report;
    #[deprecated(since = "0.1.1", note = "use `protocol::SavedPage`")]
    #[doc(hidden)]
    pub type Saved<P> = crate::protocol::SavedPage<P>;
    /// Deprecated: use `protocol::SnapshotAction`.
    #[doc(hidden)]
    pub use crate::protocol::SnapshotAction as Seen;
    #[deprecated(since = "0.1.1", note = "use `protocol::SnapshotChannels`")]
    #[doc(hidden)]
    pub type Channels<P> = crate::protocol::SnapshotChannels<P>;
    /// Deprecated: use `protocol::assemble`.
    #[doc(hidden)]
    pub use crate::protocol::assemble;
    /// Deprecated: use `release::Change`.
    #[doc(hidden)]
    pub use crate::release::Change;
    /// Deprecated: use `release::Merge`.
    #[doc(hidden)]
    pub use crate::release::Merge;
    /// Deprecated: use `release::ReleaseMessage`.
    #[doc(hidden)]
    pub use crate::release::ReleaseMessage;
    /// Deprecated: use `release::ReleaseNode`.
    #[doc(hidden)]
    pub use crate::release::ReleaseNode;
}

#[cfg(feature = "linux")]
pub(crate) mod linux {
    #[deprecated(since = "0.1.1", note = "use `linux::AccessEvent`")]
    #[doc(hidden)]
    pub type Moment = crate::linux::AccessEvent;
}

impl<P> Node<P> {
    #[deprecated(since = "0.1.1", note = "use `peer_down`")]
    #[doc(hidden)]
    pub fn down(
        &mut self,
        now: Time,
        node: NodeId,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        self.peer_down(now, node, memory)
    }

    #[deprecated(since = "0.1.1", note = "use `page_status`")]
    #[doc(hidden)]
    #[must_use]
    pub fn holding(&self, page: PageId) -> Option<PageStatus> {
        self.page_status(page)
    }
}

impl<P> ReleaseNode<P> {
    #[deprecated(since = "0.1.1", note = "use `peer_down`")]
    #[doc(hidden)]
    pub fn down(&mut self, node: NodeId, memory: &mut impl Merge<Page = P>) {
        self.peer_down(node, memory);
    }
}
