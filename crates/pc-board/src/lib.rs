#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]
#![cfg_attr(
    not(feature = "network"),
    allow(dead_code, reason = "some code is used only by SR-IOV NICs")
)]

#[cfg(feature = "boot")]
mod acpi;
mod board;
mod devices;
pub mod layout;
pub mod memory;
mod section;
mod tap;
#[cfg(feature = "network")]
mod user_network;
pub mod virtio;

#[cfg(feature = "boot")]
pub use acpi::describe;
#[cfg(feature = "iommu")]
pub use board::IommuConfig;
pub use board::{
    APIC_TIMER_HZ, Board, BoardConfig, BoardError, BusMemory, BusRing, Chipset, Claimed, Claims,
    Context, Device, DeviceFailure, DeviceKind, Exits, HostSide, Outcome, PciFunction, Place,
    PlugError, SaveError, Saved, SavedApics, SavedBoard, SavedInterrupts, Signal, SlotDevice,
    Socket, TSC_HZ, Waiting,
};
pub use devices::{
    Adapter, AdapterKind, AtaDisk, Console, GenerationId, GraphicsCard, MemoryBalloon,
    NetworkConfig, SerialPort, SerialTerminal, SoundCard, VirtioDirectory, VirtioDisk,
    VirtioEntropy, VirtioExits, VirtioFiles, VirtioFunction, VirtioPci, VirtioPorts,
    VirtioScsiDisks, VirtioShare, VirtioSlot, VirtioTerminal, Wire, e1000_function,
};
#[cfg(feature = "iommu")]
pub use devices::{
    AssignError, AssignedConfig, AssignedCounts, AssignedDevice, CONFIGURATION, DeviceMemory,
    DmaRange, NoMemory, Signalling,
};
#[cfg(feature = "boot")]
#[expect(deprecated, reason = "programs of earlier releases use them")]
pub use devices::{DiskError, DiskImage};
#[cfg(feature = "boot")]
pub use guest_boot;
pub use pc_platform::{Clock, InterruptSource, Mmio, Platform, PortIo};
pub use section::{Section, StateError};
pub use tap::{Tap, TapError};
#[cfg(feature = "network")]
pub use user_network::nat::{ConnectionId, FromGuest, Nat, NatRequest};
#[cfg(feature = "network")]
pub use user_network::{AddressError, UserAddresses, UserNetwork, UserNetworkCounts};
#[cfg(feature = "network")]
pub use virtual_lan;
#[cfg(feature = "iommu")]
pub use vtd;
pub use {
    ac97, apic, disk_image, pci_config, virtio_9p, virtio_balloon, virtio_console, virtio_fs,
    virtio_gpu, virtio_net, virtio_pci, virtio_scsi,
};
