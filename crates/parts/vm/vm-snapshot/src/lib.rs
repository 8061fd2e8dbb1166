#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod error;
mod format;
#[cfg(feature = "lz4")]
mod lz4;
mod memory;
mod read;
mod run;
mod section;
mod source;
mod write;

pub use error::{OpenError, ParentError, ReadError, RefusedSection, WriteError};
pub use format::{PAGE, SnapshotId, VERSION};
pub use memory::{Memory, PARENTS_MAX};
pub use read::{Limits, Snapshot};
pub use run::{Pages, RUN_PAGES, Run};
pub use section::{Section, StoredSection};
pub use source::ReadAt;
pub use write::{Fill, Writer};

#[doc(hidden)]
pub use format::seal;
