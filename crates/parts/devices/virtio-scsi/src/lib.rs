#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod cdrom;
mod command;
mod config;
mod control;
mod data;
mod device;
mod features;
mod inquiry;
mod modes;
mod queries;
mod request;
mod sense;
mod state;
mod unit;
mod virtio;

pub use config::ScsiDisk;
pub use device::{ScsiCounters, VirtioScsi};
pub use disk_image::{Disk, SECTOR};
pub use features::ScsiFeatures;
pub use state::{InvalidState, ScsiState};
pub use virtqueue;
