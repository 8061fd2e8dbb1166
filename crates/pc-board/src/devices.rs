//! The devices of the PC, each in a slot of the board.

#[cfg(feature = "iommu")]
mod assigned;
mod ata_disk;
mod com1;
mod edu;
mod fingerprint;
mod generation;
mod ide;
mod image;
mod legacy;
mod network;
mod serial_terminal;
mod sound_card;
mod virtio;
mod virtio_net;

#[cfg(feature = "iommu")]
pub(crate) use assigned::Assigned;
#[cfg(feature = "iommu")]
pub use assigned::{
    AssignError, AssignedConfig, AssignedCounts, AssignedDevice, CONFIGURATION, DeviceMemory,
    DmaRange, NoMemory, Signalling,
};
pub use ata_disk::AtaDisk;
#[cfg(feature = "boot")]
#[expect(deprecated, reason = "programs of earlier releases use them")]
pub use ata_disk::{DiskError, DiskImage};
pub(crate) use com1::Com1;
pub use com1::{Console, SerialPort};
pub(crate) use edu::Edu;
pub use generation::GenerationId;
pub(crate) use ide::SouthBridge;
pub(crate) use network::Network;
pub use network::{Adapter, AdapterKind, NetworkConfig, Wire, e1000_function};
#[cfg(feature = "network")]
pub(crate) use network::{SriovRole, Switch};
pub use serial_terminal::SerialTerminal;
pub use sound_card::SoundCard;
pub use virtio::{
    Backed, Backend, ConsoleUser, GraphicsCard, GuestPages, MemoryBalloon, Monitor, PortUsers,
    RandomNumbers, VirtioDirectory, VirtioDisk, VirtioEntropy, VirtioFiles, VirtioFunction,
    VirtioPorts, VirtioScsiDisks, VirtioShare, VirtioSlot, VirtioTerminal,
};
pub use virtio_net::{VirtioExits, VirtioPci};
