//! Why a peer has failed.

use std::io;

use alloc::boxed::Box;
use alloc::string::String;

use schema_codec::SchemaError;

use crate::error::{StepError, TopologyError};

/// Why a [`Peer`](super::Peer) cannot connect or continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A process has failed, or its connection has. Connect again to return to the last snapshot.
    #[error("the connection to process {process} is lost")]
    Lost {
        /// The index of that process.
        process: usize,
        /// What has happened to the connection.
        source: io::Error,
    },
    /// A process has not connected within the timeout.
    #[error("cannot reach process {process} at {address}: start it, and check its addresses")]
    Unreachable {
        /// The index of that process.
        process: usize,
        /// Its address.
        address: String,
        /// The last cause.
        source: io::Error,
    },
    /// The settings are invalid.
    #[error("{0}")]
    Config(&'static str),
    /// Another process, or the storage, belongs to a different arrangement of processes.
    #[error("{0}")]
    Mismatch(String),
    /// A storage has lost a snapshot that was complete, or is from another run. The text lists the
    /// snapshots of each process.
    #[error(
        "the processes have no snapshot in common ({0}), so a storage is damaged or was replaced: \
         restore all storages from one backup, or empty all to start from the beginning"
    )]
    NoCommonSnapshot(String),
    /// [`receive`](super::Peer::receive) would wait for ever.
    #[error("all other processes have finished, so no message can arrive: call `finish`")]
    OthersFinished,
    /// A message was addressed to this process itself, or to an index without an address.
    #[error("there is no other process with the index {0}")]
    NoProcess(usize),
    /// An encoded message exceeds [`MESSAGE_MAX`](super::MESSAGE_MAX).
    #[error("a message has {0} bytes, which is more than 1 MiB: split it")]
    TooLong(usize),
    /// A process has sent a message or started a snapshot after it had finished.
    #[error("this process has finished, so it can only receive")]
    Finished,
    /// An earlier call has failed.
    #[error("this peer has failed before: drop it, and connect again")]
    Failed,
    /// Another process has violated the protocol.
    #[error("another process has violated the protocol")]
    Protocol(#[from] StepError),
    /// The snapshot has messages of a channel that does not exist.
    #[error("the snapshot does not match the processes")]
    Topology(#[from] TopologyError),
    /// The state or a message cannot be encoded or decoded.
    #[error("cannot encode or decode the state or a message")]
    Schema(#[from] SchemaError),
    /// The storage has failed, or another process uses it.
    #[error("cannot use the storage of the snapshots")]
    Storage(#[source] Box<dyn core::error::Error + Send + Sync>),
    /// The listener or a thread cannot be used.
    #[error(transparent)]
    Io(#[from] io::Error),
}
