#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod device;
#[cfg(feature = "folder")]
mod folder;

pub use device::{InvalidTag, Request, Server, VirtioFs};
#[cfg(feature = "folder")]
pub use folder::ReadOnlyFolder;
pub use virtqueue;
