//! The virtio devices, each with its backend.

mod backed;
mod balloon;
mod console;
mod disk;
mod entropy;
mod files;
mod graphics;
mod ports;
mod scsi;
mod share;

pub use backed::{Backed, Backend};
pub use balloon::{GuestPages, MemoryBalloon};
pub use console::{ConsoleUser, VirtioTerminal};
pub use disk::VirtioDisk;
pub use entropy::{RandomNumbers, VirtioEntropy};
pub use files::{VirtioDirectory, VirtioFiles};
pub use graphics::{GraphicsCard, Monitor};
pub use ports::{PortUsers, VirtioPorts};
pub use scsi::VirtioScsiDisks;
pub use share::VirtioShare;
