//! Drivers for virtio devices on PCI, or at addresses from the command line (VIRTIO 1.3).
//!
//! Requests are batched, so that one register write notifies the device of many requests. Device
//! interrupts are requested only when the CPU is about to sleep.

mod mmio;
mod pci;
mod queue;
mod transport;

#[cfg(feature = "block")]
pub mod block;
#[cfg(feature = "net")]
pub(crate) mod network;
#[cfg(feature = "linux")]
pub(crate) mod share;

pub use transport::VirtioError;
