#![doc = include_str!("../README.md")]
#![cfg_attr(not(test), no_std)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(any(feature = "model", feature = "sim", feature = "wal-files"))]
extern crate std;

mod adaptive_timeout;
pub mod archive;
mod election;
mod entries;
mod entry;
pub mod error;
mod follower;
pub mod follower_reads;
mod leader;
mod log;
mod membership;
mod message;
#[cfg(feature = "model")]
pub mod model;
#[cfg(feature = "mutation")]
pub mod mutation;
mod options;
mod persistent_state;
pub mod progress;
mod propose;
mod raft;
mod read;
mod reconfigure;
mod replication;
mod rng;
mod role;
mod rules;
#[cfg(feature = "serde")]
mod serialize;
#[cfg(feature = "sim")]
pub mod sim;
mod snapshot;
#[cfg(feature = "wal")]
pub mod snapshot_files;
#[cfg(test)]
mod tests;
mod transfer;
#[cfg(feature = "wal")]
pub mod wal;

pub use entries::{Entries, EntriesIntoIter};
pub use entry::{Entry, HardState, Index, NodeId, Payload, Position, Term, Time};
pub use log::Log;
pub use membership::Membership;
pub use message::{Action, Body, Message, SnapshotId, Ticket, Write};
pub use options::Options;
pub use persistent_state::{EntriesAfterGap, PersistentState};
pub use raft::Raft;
pub use read::ReadMode;
pub use role::StateRole;
pub use snapshot::Snapshot;

/// What `raft-node` needs. It carries no promise, and may change in any release.
#[cfg(feature = "wal")]
#[doc(hidden)]
pub mod internal {
    pub use crate::snapshot_files::download::{DiskResult, DiskWork, Downloader};
}
