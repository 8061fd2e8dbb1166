#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

pub mod ats;
mod capabilities;
mod context;
mod context_cache;
mod descriptor;
#[cfg(feature = "iommu")]
mod dma;
#[cfg(feature = "dmar")]
pub mod dmar;
mod event;
mod fault;
mod fault_log;
pub mod format;
mod ids;
pub mod interrupt;
mod interrupt_cache;
mod invalidation;
mod iotlb;
mod page_request;
mod posted;
mod probe;
mod register_file;
pub mod registers;
mod requesters;
mod route;
pub mod shadow;
#[cfg(feature = "iommu")]
mod shared;
mod state;
mod translate;
mod unit;
mod walk;

pub use capabilities::{Capabilities, Features};
#[cfg(feature = "virtqueue")]
pub use dma::pinned::PinnedDma;
#[cfg(feature = "iommu")]
pub use dma::{AccessGuard, DmaMemory};
pub use event::{EVENTS_MAX, Event, Message, Scope};
pub use fault::{AccessKind, Fault, Reason};
pub use ids::{DomainId, InvalidPasid, Iova, Pasid, SourceId};
pub use iotlb::IotlbCounters;
#[cfg(feature = "iommu")]
pub use shared::{EventHandler, SharedUnit};
pub use state::{InvalidState, UnitState};
pub use translate::{Request, Translation};
pub use unit::{Counters, Unit};
pub use vm_memory;

/// What only softmetal's own crates need. It carries no promise, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::iotlb::{Entry, Iotlb, Kind, Rights, Space};
}

#[cfg(doctest)]
#[doc = include_str!("../doc/guide.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../doc/recipes.md")]
struct Recipes;
