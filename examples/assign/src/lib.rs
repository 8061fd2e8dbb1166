//! Assigns a device to a guest: one in another process, or one of the host's.
#![forbid(unsafe_code)]

mod guest;
mod nic;
mod server;

pub use guest::{Guest, Report};
pub use nic::Nic;
pub use server::serve;
pub use vfio_backends::{DmaWay, PinnedMemory, VfioPciDevice, VfioUserDevice};
pub use vfio_user_protocol::linux::DmaCounts;
