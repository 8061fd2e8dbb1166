#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod bus;
mod device;
mod eeprom;
mod interrupts;
mod phy;
mod receive;
mod receive_checks;
#[expect(missing_docs, reason = "the names are the manual's")]
pub mod registers;
mod segment;
mod statistics;
mod transmit;

pub use device::{
    Compat, E1000, E1000Config, E1000Counters, E1000State, GuestErrors, InvalidState, RegisterExits,
};
pub use eeprom::EepromState;
pub use interrupts::{InterruptCounters, InterruptState};
pub use phy::PhyState;
pub use receive::RxOutcome;
pub use segment::{Context, Insert};
pub use transmit::{PACKET_MAX, TransmitState};
pub use vm_memory;

/// The former name of [`E1000Counters`].
#[deprecated(since = "0.1.0", note = "renamed to `E1000Counters`")]
pub type E1000Counts = E1000Counters;

/// The former name of [`InterruptCounters`].
#[deprecated(since = "0.1.0", note = "renamed to `InterruptCounters`")]
pub type InterruptCounts = InterruptCounters;
