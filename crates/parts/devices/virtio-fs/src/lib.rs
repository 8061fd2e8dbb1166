#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod device;
#[cfg(feature = "folder")]
mod directory;

pub use device::{InvalidTag, RETRY, Request, Server, VirtioFs, VirtioFsState};
#[cfg(feature = "folder")]
pub use directory::{
    Directory, DirectoryState, Guest, LockWaiter, LockWaiters, ReadOnlyFolder, WriteBackError,
};
#[cfg(feature = "folder")]
pub use host_directory::View;
pub use virtqueue;
