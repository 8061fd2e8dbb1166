//! Released names that have a successor.

use crate::{Entries, EntryRequest, Membership, NodeId, PersistentState, Raft, StateRole, Time};

// Re-exports give no deprecation warning, but a type alias would break `use Standing::Leader`.
pub use crate::{
    EntriesAfterGap as Beyond, EntryRequest as Wanted, PersistentState as Boot,
    StartError as BootError, StateRole as Standing,
};

impl PersistentState {
    #[doc(hidden)]
    #[deprecated(note = "use `bootstrap`")]
    pub fn first(membership: Membership) -> Self {
        Self::bootstrap(membership)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `after_disk_loss`")]
    pub fn forgotten() -> Self {
        Self::after_disk_loss()
    }
}

impl Raft {
    #[doc(hidden)]
    #[deprecated(note = "use `next_deadline`")]
    pub fn deadline(&self) -> Time {
        self.next_deadline()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `role`")]
    pub fn standing(&self) -> StateRole {
        self.role()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `entry_request`")]
    pub fn wanted(&self) -> Option<EntryRequest> {
        self.entry_request()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `supply_entries`")]
    pub fn supply(&mut self, now: Time, to: NodeId, entries: Entries) {
        self.supply_entries(now, to, entries);
    }
}
