#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod directory;
mod eviction;
#[cfg(feature = "lock")]
mod lock;
mod new_file;

pub use directory::{create_dir_all, create_published_dir_all, parent_dir, sync_dir, sync_parent};
pub use eviction::{Retention, evict};
#[cfg(feature = "lock")]
pub use lock::{DirLock, FileLock};
pub use new_file::{NewFile, link_target, private_options};
