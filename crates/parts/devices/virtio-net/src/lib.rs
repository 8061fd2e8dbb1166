#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod cable;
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

pub use cable::Cable;
pub use coalesce::{Joined, Joiner, Offload};
pub use control::{Ack, Filter};
pub use device::{NetCounters, PACKET_MAX, VirtioNet};
pub use features::NetFeatures;
pub use state::{InvalidPairs, InvalidState, NetState, PairState, PairsState};
pub use virtqueue;
