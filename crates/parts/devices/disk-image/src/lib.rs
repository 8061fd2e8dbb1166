#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(feature = "vm-memory"), forbid(unsafe_code))]
#![cfg_attr(feature = "vm-memory", deny(unsafe_code))]

mod disk;
#[cfg(target_os = "linux")]
mod files;

pub use disk::Disk;
#[cfg(target_os = "linux")]
pub use files::{
    Access, BLOCK, Backing, Block, DiskImage, ForeignFormat, Format, ImageMismatch, InvalidBlock,
    MovableImage, OpenError, Options,
};

#[cfg(all(target_os = "linux", feature = "vm-memory"))]
pub use vm_memory;

/// Size of a sector in bytes.
pub const SECTOR: usize = 512;
