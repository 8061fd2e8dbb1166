#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod registers;
mod state;
mod transport;

pub use state::{InvalidState, VirtioMmioState};
pub use transport::{VirtioMmio, WriteOutcome};
pub use virtqueue;
