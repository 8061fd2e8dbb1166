#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod device;
mod features;
mod pages;
mod state;
mod statistics;
mod virtio;

pub use device::{BalloonCounters, VirtioBalloon};
pub use features::BalloonFeatures;
pub use pages::{MemoryOwner, PAGE, PAGES_MAX};
pub use state::{BalloonState, InvalidState};
pub use statistics::{Statistic, Statistics};
pub use virtqueue;
