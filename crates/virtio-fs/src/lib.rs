#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod device;
#[cfg(feature = "folder")]
mod folder;

pub use device::{InvalidTag, RETRY, Request, Server, VirtioFs};
#[cfg(feature = "folder")]
pub use folder::{Directory, LockWaiter, LockWaiters, ReadOnlyFolder};
pub use virtqueue;
