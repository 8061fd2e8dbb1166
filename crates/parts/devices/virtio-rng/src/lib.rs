#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod device;
mod features;
mod source;
mod state;
mod virtio;

pub use device::{CALL_MAX, CHAIN_MAX, RngCounters, VirtioRng};
pub use features::RngFeatures;
pub use source::Source;
pub use state::{InvalidState, RngState};
pub use virtqueue;
