#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod capabilities;
mod common;
mod sriov;
mod state;
mod transport;

pub use pci_config;
pub use state::{InvalidState, SavedQueue, Unsaved, VirtioPciState};
pub use transport::{MakeRing, VirtioPci, VirtioPciCounters};
pub use virtqueue::{self, Identity, VirtioDevice};
