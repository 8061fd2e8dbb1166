//! Migrations between Linux hosts: mapped memory, streams, threads.
//!
//! [`Sender`] and [`Receiver`] run the state machines of this crate over [`Channel`]s; the VMM only
//! implements [`SourceVmm`] and [`DestinationVmm`]. Memory is any
//! [`GuestMemoryMmap`](vm_memory::GuestMemoryMmap). [`DirtyLog`] finds written pages for VMMs
//! without a log of their own.

mod channel;
mod connection;
mod memory;
mod receiver;
mod sender;
mod socket;
#[expect(unsafe_code, reason = "guest memory is read and written by address")]
mod sys;

pub use channel::Channel;
pub use receiver::{DestinationVmm, Receiver};
pub use sender::{Control, Sender, SourceVmm};
pub use sys::{DirtyLog, GuestRam, SoftDirty, WriteLog};
#[cfg(feature = "tls")]
pub use tcp_mesh::tls::Tls;
pub use tcp_mesh::{Port, Security, Stream};
pub use vm_memory;

use crate::Failure;

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The migration is over. On success, the guest and all its memory have moved. On failure, the
    /// guest stays at the source.
    Finished(Result<(), Failure>),
    /// The connection was lost. The migration continues over another one.
    LinkLost,
}
