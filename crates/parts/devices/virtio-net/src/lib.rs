#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod checksum;
mod coalesce;
mod control;
mod device;
mod features;
mod flows;
mod header;
mod offload;
mod pair;
mod receive;
mod state;
mod transmit;
mod virtio;

pub use coalesce::{Joined, Joiner, Offload};
pub use control::{Ack, Filter};
pub use device::{NetCounters, PACKET_MAX, VirtioNet};
pub use features::NetFeatures;
pub use receive::RxOutcome;
pub use state::{HeldChains, InvalidPairs, InvalidState, NetState, PairState, PairsState};
pub use virtio::Cable;
pub use virtqueue;
