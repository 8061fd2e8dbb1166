//! Shadow paging.
//!
//! Shadow page tables translate guest virtual addresses directly to host addresses. They are
//! derived from the guest's own tables and kept in sync with them.
//!
//! A guest table is write-protected once it is shadowed. The VMM reports each trapped write to the
//! engine, along with any write that a binary translator intercepts.
//!
//! The terminology follows KVM's `mmu.rst`. A table is *out of sync* while the guest can write to
//! it without trapping. A *root* is the table that CR3 points to. A large page is *splintered* if
//! it is mapped with smaller pages.
//!
//! A *trace* is a watchpoint on a guest page. Start with [`Shadow`].

mod checker;
mod engine;
mod entry;
mod fill;
mod layout;
mod path;
mod policy;
mod protection;
mod sink;
mod store;
mod sync;

pub use checker::Violation;
#[cfg(feature = "mutation")]
pub use engine::Step;
pub use engine::{Cause, Guest, Lookup, Resolution, Shadow, Switch};
pub use entry::ShadowEntry;
pub use policy::TABLES_MIN;
pub use policy::{Config, Counters, RootPolicy, SyncPolicy, WritePolicy};
pub use protection::{Trace, TraceError};
pub use sink::{Flush, HostPage, MachineMap, ShadowSink};
pub use store::TableId;
