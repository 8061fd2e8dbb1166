#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod card;
mod cursor;
mod device;
mod edid;
mod features;
mod pixels;
mod request;
mod resource;
mod state;
mod virtio;

pub use cursor::Pointer;
pub use device::{GpuCounters, VirtioGpu};
pub use features::GpuFeatures;
pub use pixels::{Area, Picture};
pub use resource::{ENTRIES_MAX, MEMORY_MAX, RESOURCES_MAX};
pub use state::{GpuState, InvalidState};
pub use virtio::Watcher;
pub use virtqueue;
