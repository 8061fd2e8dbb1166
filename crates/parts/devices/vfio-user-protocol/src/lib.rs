#![cfg_attr(all(feature = "linux", target_os = "linux"), doc = include_str!("../README.md"))]
#![cfg_attr(
    not(all(feature = "linux", target_os = "linux")),
    doc = "The messages of vfio-user. The manual, README.md, is here with the feature `linux`."
)]
#![forbid(unsafe_code)]

mod bytes;
mod dma;
mod header;
mod interrupts;
#[cfg(all(feature = "linux", target_os = "linux"))]
pub mod linux;
mod message;
mod reply;
mod server;
mod version;

pub use dma::{DMA_REGIONS_MAX, DmaError, DmaRegion};
pub use header::{Header, HeaderError, Kind, PAYLOAD_MAX};
pub use interrupts::{InterruptAction, Interrupts, IrqError};
pub use message::{Access, DATA_MAX, Direction, DmaMap, Request, RequestError, SetIrqs};
pub use reply::{DeviceInfo, IrqInfo, RegionInfo, Reply, ReplyError};
pub use server::{Answer, Device, Effect, FDS_MAX, Outcome, Server, SessionError};
pub use version::{Capabilities, Version};

/// Indices of the regions of a PCI function (`linux/vfio.h`).
pub mod region {
    /// The region of the first base address register; the others follow.
    pub const BAR0: u32 = 0;
    /// The expansion ROM.
    pub const ROM: u32 = 6;
    /// Configuration space.
    pub const CONFIG: u32 = 7;
    /// The I/O ports and memory of a VGA.
    pub const VGA: u32 = 8;
    /// Number of regions.
    pub const COUNT: u32 = 9;
}

/// Indices of the kinds of interrupts of a PCI function (`linux/vfio.h`).
pub mod irq {
    /// The interrupt pin, which is masked automatically when its level is signalled.
    pub const INTX: u32 = 0;
    /// Message signalled interrupts.
    pub const MSI: u32 = 1;
    /// MSI-X.
    pub const MSIX: u32 = 2;
    /// Bus errors.
    pub const ERROR: u32 = 3;
    /// Requests to release the device.
    pub const REQUEST: u32 = 4;
    /// Number of IRQ indices.
    pub const COUNT: u32 = 5;
}

/// Linux error numbers for replies.
pub mod errno {
    /// The device failed.
    pub const EIO: u32 = 5;
    /// The range does not exist.
    pub const ENOENT: u32 = 2;
    /// The range overlaps another one.
    pub const EEXIST: u32 = 17;
    /// The message is invalid.
    pub const EINVAL: u32 = 22;
    /// There is no room for another region.
    pub const ENOSPC: u32 = 28;
    /// The request is not supported.
    pub const ENOTSUP: u32 = 95;
}
