#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]

mod pinned;
mod vfio;
mod vfio_user;

pub use pinned::PinnedMemory;
pub use vfio::VfioPciDevice;
pub use vfio_user::{DmaWay, VfioUserDevice};

fn region_index(region: usize) -> u32 {
    u32::try_from(region).expect("a PCI function has nine VFIO regions")
}
