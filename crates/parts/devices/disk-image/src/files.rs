//! Disks backed by host files or block devices.

mod base;
mod error;
mod format;
#[cfg(feature = "vm-memory")]
mod guest_memory;
#[cfg(feature = "qcow2")]
mod header;
mod image;
mod lock;
mod movable;
mod overlay;
#[cfg(feature = "qcow2")]
mod qcow2;
mod raw;
#[cfg(feature = "qcow2")]
mod refcounts;
#[cfg(feature = "qcow2")]
mod tables;

pub use error::OpenError;
pub use format::{ForeignFormat, Format};
pub use image::{Access, Backing, DiskImage, Options};
pub use movable::{ImageMismatch, MovableImage};
pub use overlay::{BLOCK, Block, InvalidBlock};
