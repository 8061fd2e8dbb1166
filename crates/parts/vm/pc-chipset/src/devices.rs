//! The devices that every PC has, and those that need the board's internals.

#[cfg(feature = "iommu")]
mod assigned;
mod com1;
mod edu;
mod generation;
mod legacy;
#[cfg(feature = "virtio")]
mod virtio;

#[cfg(feature = "iommu")]
pub(crate) use assigned::Assigned;
#[cfg(feature = "iommu")]
pub use assigned::{
    AssignError, AssignedConfig, AssignedCounts, AssignedDevice, CONFIGURATION, DeviceMemory,
    DmaRange, NoMemory, Signalling,
};
pub(crate) use com1::Com1;
pub use com1::{Console, SerialPort};
pub(crate) use edu::Edu;
pub use generation::GenerationId;
#[cfg(feature = "virtio")]
pub use virtio::{VirtioFunction, VirtioSlot, VirtioTransport};
