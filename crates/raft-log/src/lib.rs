#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(any(feature = "model", feature = "sim", feature = "wal-files", test))]
extern crate std;

mod adaptive_timeout;
mod archive;
mod compat;
mod election;
mod entry;
mod error;
#[cfg(feature = "model")]
pub mod exam;
mod follower;
pub mod follower_reads;
mod leader;
mod log;
mod membership;
mod message;
#[cfg(feature = "model")]
pub mod model;
mod mutation;
mod options;
mod persistent_state;
mod progress;
mod propose;
mod raft;
mod read;
mod reconfigure;
mod replication;
mod rng;
mod role;
#[cfg(feature = "serde")]
mod serialize;
#[cfg(feature = "sim")]
pub mod sim;
mod snapshot;
#[cfg(feature = "wal")]
pub mod snapshot_files;
mod transfer;
#[cfg(feature = "wal")]
pub mod wal;

pub use archive::EntryRequest;
#[doc(hidden)]
pub use compat::{Beyond, Boot, BootError, Standing, Wanted};
pub use entry::{Entries, Entry, HardState, Index, NodeId, Payload, Position, Term, Time};
pub use error::{ProposeError, ReadError, SnapshotTooLarge, StartError, StepError};
pub use log::Log;
pub use membership::{Membership, MembershipError, Tally};
pub use message::{Action, Body, Message, SnapshotId, Ticket, Write};
#[cfg(feature = "mutation")]
pub use mutation::Mutation;
pub use options::{Options, OptionsError};
pub use persistent_state::{EntriesAfterGap, PersistentState};
pub use progress::{Mode, Progress};
pub use raft::Raft;
pub use read::ReadMode;
pub use role::StateRole;
pub use snapshot::Snapshot;
