#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod attributes;
mod export;
pub mod host;
mod locks;
mod names;
mod overrides;
mod view;
mod xattr;

pub use export::{Export, Listing};
pub use locks::{FileLocks, Lock, LockClass, LockKind};
pub use names::Creator;
pub use view::View;
