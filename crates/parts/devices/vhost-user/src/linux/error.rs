//! Why a connection ended.

use std::io;

use virtqueue::QueueError;
use virtqueue::recovery::RecoveryError;
use virtqueue::state::{RestoreError, Undrained};
use vm_memory::mmap::FromRangesError;

use crate::{HeaderError, MessageError, SessionError};

/// Why a connection cannot continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// The socket or an event descriptor failed.
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// The back end disconnected before it replied.
    #[error("the back end has disconnected")]
    Disconnected,
    /// A message's header is invalid.
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// A message's payload is invalid.
    #[error(transparent)]
    Message(#[from] MessageError),
    /// A message about the configuration space has another length than its size field says.
    #[error("a configuration space message of {bytes} bytes contradicts its size field")]
    Part {
        /// Length of the payload.
        bytes: usize,
    },
    /// A request does not fit the session.
    #[error(transparent)]
    Session(#[from] SessionError),
    /// The front end's memory cannot be mapped.
    #[error("the front end's memory cannot be mapped")]
    Memory(#[from] FromRangesError),
    /// A file is shorter than the region that it should contain.
    #[error("the file for the memory at {address:#x} ends before the region")]
    ShortFile {
        /// The region's first guest address.
        address: u64,
    },
    /// The device does not support these features.
    #[error("the device does not support the features {features:#x}")]
    Features {
        /// The features that the front end has enabled.
        features: u64,
    },
    /// A ring has no descriptor for the driver's kicks.
    #[error("ring {ring} has no kick descriptor; polling is not supported")]
    NoKick {
        /// The vring index.
        ring: usize,
    },
    /// A ring cannot start.
    #[error("ring {ring} cannot start")]
    Ring {
        /// The vring index.
        ring: usize,
        /// Why the queue cannot be restored.
        source: RestoreError,
    },
    /// The driver made an error in a ring, or the device dropped a request.
    #[error(transparent)]
    Queue(#[from] QueueError),
    /// The device still has requests of a ring that must stop.
    #[error("a ring cannot stop")]
    Undrained(#[from] Undrained),
    /// The position at which the previous back end has left a ring is unknown, or another back end
    /// serves the ring.
    #[error("ring {ring} cannot be resumed")]
    Recovery {
        /// The vring index.
        ring: usize,
        /// Why the position is unknown.
        source: RecoveryError,
    },
}
