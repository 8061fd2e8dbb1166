//! Assigns a device to a guest: one in another process, or one of the host's.
#![forbid(unsafe_code)]

mod guest;
mod nic;
mod server;
mod session;

pub use guest::{Guest, Report};
pub use nic::Nic;
pub use server::serve;
#[expect(deprecated, reason = "programs were written for this name")]
pub use session::Session;
pub use vfio_backends::{DmaWay, PinnedMemory, VfioPciDevice, VfioUserDevice};
pub use vfio_user_protocol::linux::DmaCounts;
