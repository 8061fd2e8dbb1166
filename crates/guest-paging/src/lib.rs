#![doc = include_str!("../README.md")]
#![cfg_attr(not(feature = "vm-memory"), no_std)]
#![warn(clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

extern crate alloc;

mod address;
pub mod arm;
mod bits;
pub mod direct;
pub mod ept;
mod format;
mod geometry;
mod memory;
#[cfg(feature = "model")]
pub mod model;
pub mod nested;
pub mod npt;
mod observer;
mod paging;
mod physical;
#[cfg(feature = "vm-memory")]
mod pinned;
mod register_error;
mod rights;
#[cfg(feature = "vm-memory")]
mod searched;
pub mod shadow;
mod space;
mod table64;
pub mod tlb;
pub mod vtd;
mod walk;
pub mod x86;

pub use address::{Gpa, Gva, Hpa};
pub use memory::{Exchange, RegionHint, TableMemory, Unbacked};
pub use observer::{Observer, Reference, ReferenceKind};
pub use paging::{Paging, probe, walk};
pub use physical::{PhysicalMemory, WritableMemory};
#[cfg(feature = "vm-memory")]
pub use pinned::{PinError, PinnedMemory, PinnedRegion};
pub use register_error::RegisterError;
pub use rights::Rights;
#[cfg(feature = "vm-memory")]
pub use searched::SearchedMemory;
pub use space::{AddressError, AddressSpace, Mapping, Mappings};
#[cfg(feature = "vm-memory")]
pub use vm_memory;
pub use walk::{RESTARTS_MAX, WalkError};

#[cfg(doctest)]
#[doc = include_str!("../doc/guide.md")]
struct Guide;
