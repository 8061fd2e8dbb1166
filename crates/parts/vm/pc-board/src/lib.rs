#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]
#![cfg_attr(
    not(feature = "network"),
    allow(dead_code, reason = "some code is used only by SR-IOV NICs")
)]

mod board;
mod devices;
mod tap;
#[cfg(feature = "network")]
mod user_network;
pub mod virtio;

pub use board::{Board, BoardConfig};
pub use devices::{
    Adapter, AdapterKind, AtaDisk, GraphicsCard, MemoryBalloon, NetworkConfig, SerialTerminal,
    SoundCard, VirtioDirectory, VirtioDisk, VirtioEntropy, VirtioExits, VirtioFiles, VirtioPci,
    VirtioPorts, VirtioScsiDisks, VirtioShare, VirtioTerminal, Wire, e1000_function,
};
#[cfg(feature = "boot")]
pub use guest_boot;
#[cfg(feature = "boot")]
pub use pc_chipset::describe;
pub use pc_chipset::{
    APIC_TIMER_HZ, BoardError, BusMemory, BusRing, Chipset, Claimed, Claims, Console, Context,
    Device, DeviceFailure, DeviceKind, Exits, GenerationId, HostSide, Outcome, PciFunction,
    PinnedBusMemory, Place, PlugError, SaveError, Saved, SavedApics, SavedBoard, SavedInterrupts,
    Section, SerialPort, Signal, SlotDevice, Socket, StateError, TSC_HZ, VirtioFunction,
    VirtioSlot, Waiting, layout, memory,
};
#[cfg(feature = "iommu")]
pub use pc_chipset::{
    AssignError, AssignedConfig, AssignedCounts, AssignedDevice, CONFIGURATION, DeviceMemory,
    DmaRange, IommuConfig, NoMemory, Signalling,
};
pub use pc_platform::{Clock, InterruptSource, Mmio, Platform, PortIo};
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
