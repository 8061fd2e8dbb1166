#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod address;
pub mod arm;
mod bits;
pub mod direct;
pub mod ept;
mod format;
mod memory;
#[cfg(feature = "model")]
pub mod model;
pub mod nested;
pub mod npt;
mod observer;
mod paging;
mod pinned;
pub mod shadow;
mod table64;
pub mod tlb;
pub mod vtd;
mod walk;
pub mod x86;

pub use address::{Gpa, Gva, Hpa};
pub use memory::{Exchange, RegionHint, SearchedMemory, TableMemory, Unbacked};
pub use observer::{Observer, Reference, ReferenceKind};
pub use paging::{Paging, probe, walk};
pub use pinned::{PinError, PinnedMemory, PinnedRegion};
pub use vm_memory;
pub use walk::{RESTARTS_MAX, WalkError};

#[cfg(doctest)]
#[doc = include_str!("../doc/guide.md")]
struct Guide;
