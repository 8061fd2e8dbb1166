#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

mod backend;
mod bus;
pub mod counters;
pub mod descriptor;
mod device;
mod dma;
mod eeprom;
mod filter;
mod interrupts;
mod offload;
mod phy;
mod receive;
mod receive_checksum;
pub mod registers;
mod ring;
mod shared;
mod statistics;
mod transmit;

pub use backend::{Backend, Busy, FrameQueues, PollStatus};
pub use counters::E1000Counters;
pub use device::{Compat, E1000, E1000Config, E1000State, InvalidState};
pub use receive::RxOutcome;
pub use shared::{Host, SharedE1000};
pub use transmit::PACKET_MAX;
pub use vm_device;
pub use vm_memory;

/// The parts of an [`E1000State`], for tools that inspect or convert snapshots.
pub mod state {
    pub use crate::eeprom::EepromState;
    pub use crate::interrupts::InterruptState;
    pub use crate::phy::PhyState;
    pub use crate::transmit::TransmitState;
}

#[cfg(doctest)]
#[doc = include_str!("../doc/guide.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../doc/reference.md")]
struct Reference;

#[cfg(all(doctest, target_os = "linux"))]
#[doc = include_str!("../doc/tap.md")]
struct Tap;
