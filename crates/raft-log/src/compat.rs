//! Old names of renamed items, kept for backward compatibility.

use alloc::sync::Arc;

use crate::archive::EntryRequest;
use crate::error::MembershipError;
use crate::{Entries, Index, Membership, NodeId, PersistentState, Position, Raft, StateRole, Time};

// A re-export cannot warn. These remain because an alias serves neither `use Enum::Variant` nor a
// trait, and because an alias with its target's name would make two glob imports ambiguous.
pub(crate) mod root {
    #[deprecated(since = "0.1.1", note = "use `EntriesAfterGap`")]
    #[doc(hidden)]
    pub type Beyond = crate::EntriesAfterGap;
    #[deprecated(since = "0.1.1", note = "use `PersistentState`")]
    #[doc(hidden)]
    pub type Boot = crate::PersistentState;
    /// Deprecated: use `StateRole`.
    #[doc(hidden)]
    pub use crate::StateRole as Standing;
    #[deprecated(since = "0.1.1", note = "use `archive::EntryRequest`")]
    #[doc(hidden)]
    pub type Wanted = crate::archive::EntryRequest;
    /// Deprecated: use `error::MembershipError`.
    #[doc(hidden)]
    pub use crate::error::MembershipError;
    /// Deprecated: use `error::OptionsError`.
    #[doc(hidden)]
    pub use crate::error::OptionsError;
    /// Deprecated: use `error::ProposeError`.
    #[doc(hidden)]
    pub use crate::error::ProposeError;
    /// Deprecated: use `error::ReadError`.
    #[doc(hidden)]
    pub use crate::error::ReadError;
    /// Deprecated: use `error::SnapshotTooLarge`.
    #[doc(hidden)]
    pub use crate::error::SnapshotTooLarge;
    /// Deprecated: use `error::StartError`.
    #[doc(hidden)]
    pub use crate::error::StartError as BootError;
    /// Deprecated: use `error::StepError`.
    #[doc(hidden)]
    pub use crate::error::StepError;
    /// Deprecated: use `membership::VoteResult`.
    #[doc(hidden)]
    pub use crate::membership::VoteResult as Tally;
    /// Deprecated: use `mutation::Mutation`.
    #[cfg(feature = "mutation")]
    #[doc(hidden)]
    pub use crate::mutation::Mutation;
    /// Deprecated: use `progress::Mode`.
    #[doc(hidden)]
    pub use crate::progress::Mode;
    /// Deprecated: use `progress::Progress`.
    #[doc(hidden)]
    pub use crate::progress::Progress;
}

#[cfg(feature = "wal")]
pub(crate) mod wal {
    #[deprecated(since = "0.1.1", note = "use `wal::RecordInfo`")]
    #[doc(hidden)]
    pub type Found = crate::wal::RecordInfo;
    #[deprecated(since = "0.1.1", note = "use `wal::SegmentReport`")]
    #[doc(hidden)]
    pub type Report = crate::wal::SegmentReport;
}

#[cfg(feature = "model")]
pub(crate) mod exam {
    /// Deprecated: use `exam::LeaderRule`.
    #[doc(hidden)]
    pub use crate::exam::LeaderRule as Leaders;
    #[deprecated(since = "0.1.1", note = "use `exam::TermHistory`")]
    #[doc(hidden)]
    pub type Happened = crate::exam::TermHistory;
}

#[cfg(feature = "model")]
pub(crate) mod model {
    #[deprecated(since = "0.1.1", note = "use `model::Exploration`")]
    #[doc(hidden)]
    pub type Explored = crate::model::Exploration;
}

#[cfg(feature = "sim")]
pub(crate) mod sim {
    use crate::sim::{Outcome, Rejoin, Scenario};

    /// Deprecated: use `sim::Rejoin`.
    #[doc(hidden)]
    pub use crate::sim::Rejoin as Return;
    #[deprecated(since = "0.1.1", note = "use `sim::run_with_archive`")]
    #[doc(hidden)]
    pub fn run_archiving(scenario: &Scenario) -> (Outcome, u64) {
        crate::sim::run_with_archive(scenario)
    }
    #[deprecated(since = "0.1.1", note = "use `sim::run_with_restored_disks`")]
    #[doc(hidden)]
    pub fn run_restoring(scenario: &Scenario, rejoin: Rejoin) -> Outcome {
        crate::sim::run_with_restored_disks(scenario, rejoin)
    }
    #[deprecated(since = "0.1.1", note = "use `sim::run_with_slow_syncs`")]
    #[doc(hidden)]
    pub fn run_syncing(scenario: &Scenario, sync: u64) -> Outcome {
        crate::sim::run_with_slow_syncs(scenario, sync)
    }
    #[deprecated(since = "0.1.1", note = "use `sim::run_with_wiped_disks`")]
    #[doc(hidden)]
    pub fn run_emptying(scenario: &Scenario, rejoin: Rejoin) -> Outcome {
        crate::sim::run_with_wiped_disks(scenario, rejoin)
    }
}

impl PersistentState {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `bootstrap`")]
    pub fn first(membership: Membership) -> Self {
        Self::bootstrap(membership)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `after_disk_loss`")]
    pub fn forgotten() -> Self {
        Self::after_disk_loss()
    }
}

impl Raft {
    #[deprecated(since = "0.1.1", note = "use `try_compact`")]
    #[doc(hidden)]
    pub fn compact(&mut self, now: Time, last: Position, data: Arc<[u8]>, keep: u64) {
        self.compact_unchecked(now, last, data, keep);
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `next_deadline`")]
    pub fn deadline(&self) -> Time {
        self.next_deadline()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `role`")]
    pub fn standing(&self) -> StateRole {
        self.role()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `entry_request`")]
    pub fn wanted(&self) -> Option<EntryRequest> {
        self.entry_request()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `supply_entries`")]
    pub fn supply(&mut self, now: Time, to: NodeId, entries: Entries) {
        self.supply_entries(now, to, entries);
    }
}

impl Membership {
    #[deprecated(since = "0.1.1", note = "use `enter_joint`")]
    #[doc(hidden)]
    pub fn toward(&self, target: &Self) -> Result<Self, MembershipError> {
        self.enter_joint(target)
    }

    #[deprecated(since = "0.1.1", note = "use `leave_joint`")]
    #[doc(hidden)]
    pub fn leave(&self) -> Self {
        self.leave_joint()
    }

    #[deprecated(since = "0.1.1", note = "use `quorum_index`")]
    #[doc(hidden)]
    pub fn reached(&self, value: impl Fn(NodeId) -> u64) -> Index {
        self.quorum_index(value)
    }

    #[deprecated(since = "0.1.1", note = "use `has_quorum`")]
    #[doc(hidden)]
    pub fn agreed(&self, predicate: impl Fn(NodeId) -> bool) -> bool {
        self.has_quorum(predicate)
    }
}

#[cfg(feature = "wal")]
impl<S: crate::wal::Storage> crate::wal::Wal<S> {
    #[deprecated(since = "0.1.1", note = "use `sync_headers`")]
    #[doc(hidden)]
    pub fn settle(&mut self) -> Result<(), crate::wal::WalError> {
        self.sync_headers()
    }

    #[deprecated(since = "0.1.1", note = "use `are_headers_synced`")]
    #[doc(hidden)]
    pub fn is_settled(&self) -> bool {
        self.are_headers_synced()
    }
}

#[cfg(feature = "wal")]
impl crate::wal::Recovery {
    #[deprecated(since = "0.1.1", note = "use `is_intact`")]
    #[doc(hidden)]
    pub fn is_whole(&self) -> bool {
        self.is_intact()
    }
}

#[cfg(feature = "model")]
impl crate::model::State {
    #[deprecated(since = "0.1.1", note = "use `progress`")]
    #[doc(hidden)]
    pub fn reached(&self) -> (crate::Term, usize) {
        self.progress()
    }
}
