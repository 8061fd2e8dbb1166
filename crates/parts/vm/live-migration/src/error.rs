//! Why a connection is closed, and why a migration fails.

use crate::section::SectionError;
use crate::wire::{PartError, Refusal};

/// A protocol error or timeout caused by the peer. The connection is closed; the migration may
/// continue over another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum LinkError {
    /// A message that is not valid in this state.
    #[error("unexpected message: {0}")]
    Unexpected(&'static str),
    /// The batch number is invalid: an acknowledgement names a batch that is not in flight, or a
    /// received batch has the number of one that is still being written.
    #[error("batch {0} is not in flight")]
    Batch(u32),
    /// An invalid set of pages.
    #[error(transparent)]
    Set(#[from] PartError),
    /// The set of missing pages differs in size from what the peer announced.
    #[error("the destination announced {said} missing pages and listed {found}")]
    Missing {
        /// The size of the set.
        found: u64,
        /// The size in the message.
        said: u64,
    },
    /// More device state than the destination accepts.
    #[error("more than {0} bytes of device state")]
    StateTooLong(usize),
    /// Invalid device state.
    #[error(transparent)]
    Sections(#[from] SectionError),
    /// Nothing was received for the time of [`Config::patience`](crate::Config::patience).
    #[error("the other side is silent")]
    Silent,
    /// The destination has no record of the guest that was handed over to it.
    #[error("the destination does not know the guest that it was given")]
    Forgot,
    /// The source requires a feature that this side does not support.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Why a migration failed, leaving the guest at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Failure {
    /// The migration was cancelled on this side.
    #[error("the migration was cancelled")]
    Cancelled,
    /// The other side has ended the migration.
    #[error("the other side gave up")]
    GaveUp,
    /// The destination does not accept such a guest.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// There was no connection within [`Config::patience`](crate::Config::patience).
    #[error("the link was lost")]
    LinkLost,
    /// The guest writes its memory faster than it can be sent.
    #[error("the guest would be paused for longer than the limit")]
    NotConverging,
    /// The destination could not load the devices' state.
    #[error("the destination could not load the devices")]
    LoadFailed,
    /// The fence has given the guest to the other side.
    #[error("the fence gave the guest to the other side")]
    Fenced,
}
