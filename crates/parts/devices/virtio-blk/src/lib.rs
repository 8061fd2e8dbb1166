#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod config;
mod data;
mod device;
mod execute;
mod features;
mod request;
mod state;
mod virtio;

pub use config::{BlkConfig, Topology};
pub use device::{BlkCounters, VirtioBlk};
pub use disk_image::{Disk, SECTOR};
pub use features::BlkFeatures;
pub use state::{BlkState, InvalidState};
pub use virtqueue;
