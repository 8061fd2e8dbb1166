//! The devices of the PC, each in a slot of the board.

mod ata_disk;
mod fingerprint;
mod ide;
mod image;
mod network;
mod serial_terminal;
mod sound_card;
mod virtio;
mod virtio_net;

pub use ata_disk::AtaDisk;
pub(crate) use ide::SouthBridge;
pub(crate) use network::Network;
pub use network::{Adapter, AdapterKind, NetworkConfig, Wire, e1000_function};
#[cfg(feature = "network")]
pub(crate) use network::{SriovRole, Switch};
pub use serial_terminal::SerialTerminal;
pub use sound_card::SoundCard;
pub use virtio::{
    Backed, Backend, ConsoleUser, GraphicsCard, GuestPages, MemoryBalloon, Monitor, PortUsers,
    RandomNumbers, VirtioDirectory, VirtioDisk, VirtioEntropy, VirtioFiles, VirtioPorts,
    VirtioScsiDisks, VirtioShare, VirtioTerminal,
};
pub use virtio_net::{VirtioExits, VirtioPci};
