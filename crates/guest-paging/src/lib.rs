#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod address;
pub mod arm;
mod bits;
mod compat;
pub mod direct;
pub mod ept;
mod format;
mod memory;
pub mod nested;
mod nine_bits;
pub mod npt;
mod observer;
mod paging;
mod pinned;
pub mod shadow;
pub mod tlb;
pub mod vtd;
mod walk;
pub mod x86;

pub use address::{Gpa, Gva, Hpa};
#[doc(hidden)]
pub use compat::Place;
pub use memory::{Exchange, RegionHint, SearchedMemory, TableMemory, Unbacked};
pub use observer::{Observer, Reference, ReferenceKind};
pub use paging::{Paging, probe, walk};
pub use pinned::{PinError, PinnedMemory, PinnedRegion};
pub use vm_memory;
pub use walk::{RESTARTS_MAX, WalkError};
