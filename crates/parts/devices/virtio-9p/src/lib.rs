#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod device;
mod features;
#[cfg(feature = "folder")]
mod folder;
mod state;
mod virtio;

pub use device::{MSIZE_MAX, P9Counters, Server, TagTooLong, Virtio9p};
pub use features::P9Features;
#[cfg(feature = "folder")]
pub use folder::{
    FidState, Folder, FolderError, FolderState, InvalidFolderState, LockState, OpenState, Owner,
};
#[cfg(feature = "folder")]
pub use host_directory::View;
pub use state::{InvalidState, P9State};
pub use virtqueue;
