#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]

mod attributes;
mod export;
pub mod host;
mod locks;
mod mounts;
mod names;
mod overrides;
mod protection;
mod scatter;
mod unstored_xattrs;
mod view;
mod widening;
mod writers;
mod xattr;

pub use export::{Export, Listing};
pub use locks::{FileLocks, Lock, LockClass, LockKind};
pub use names::Creator;
pub use scatter::write_ranges;
pub use view::View;
pub use writers::{has_writers, is_remote};
