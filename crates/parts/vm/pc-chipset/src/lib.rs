#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]

#[cfg(feature = "boot")]
mod acpi;
mod board;
mod devices;
pub mod layout;
pub mod memory;
mod section;

#[cfg(feature = "boot")]
pub use acpi::describe;
pub use board::{
    APIC_TIMER_HZ, Board, BoardConfig, BoardError, BusMemory, Chipset, Claimed, Claims, Context,
    Device, DeviceFailure, DeviceKind, Exits, HostSide, IommuConfig, Outcome, PciFunction, Place,
    PlugError, SaveError, Saved, SavedApics, SavedBoard, SavedInterrupts, Signal, SlotDevice,
    Socket, TSC_HZ, Waiting,
};
#[cfg(feature = "virtio")]
pub use board::{BusRing, PinnedBusMemory};
#[cfg(feature = "iommu")]
pub use devices::{
    AssignError, AssignedConfig, AssignedCounts, AssignedDevice, CONFIGURATION, DeviceMemory,
    DmaRange, NoMemory, Signalling,
};
pub use devices::{Console, GenerationId, SerialPort};
#[cfg(feature = "virtio")]
pub use devices::{VirtioFunction, VirtioSlot, VirtioTransport};
#[cfg(feature = "boot")]
pub use guest_boot;
pub use pc_platform::{Clock, InterruptSource, Mmio, Platform, PortIo};
pub use section::{Section, StateError};
#[cfg(feature = "iommu")]
pub use vtd;
pub use {apic, pci_config, vm_memory};
#[cfg(feature = "virtio")]
pub use {virtio_pci, virtqueue};
