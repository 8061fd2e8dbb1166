#![cfg_attr(feature = "tokio", doc = include_str!("../README.md"))]
#![cfg_attr(
    not(feature = "tokio"),
    doc = "A Raft node without I/O. Start at [`host::Host`]."
)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

mod activity;
pub mod backup;
mod codec;
mod config;
#[cfg(feature = "tokio")]
mod descriptors;
pub mod disk;
#[cfg(feature = "disk-map")]
pub mod disk_map;
mod driver;
#[doc = include_str!("../doc/engines.md")]
pub mod engines {}
mod error;
mod frame;
pub mod host;
mod identity;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "tokio")]
mod node;
mod release;
mod replica;
mod shared_log;
mod snapshot;
mod state_machine;
mod status;
#[cfg(feature = "tokio")]
mod tcp;

pub use config::Config;
pub use disk::DataDir;
#[cfg(feature = "disk-map")]
pub use disk_map::{DiskMap, Rows, Service};
pub use error::{Error, NodeError, reject};
#[cfg(feature = "tokio")]
pub use node::{Group, Inbox, Node, Transport};
pub use raft_log::{self, NodeId};
pub use snapshot::{SnapshotReader, SnapshotWriter};
pub use state_machine::{
    Batch, CheckpointRecords, Context, DigestFn, QueryAtFn, QueryFn, SaveFn, StateMachine,
};
pub use status::{Follower, Health, Leadership, Status};
#[cfg(feature = "tokio")]
pub use tcp::{BlockingClient, Client, Tcp};
#[cfg(feature = "tokio")]
pub use tcp_mesh::Security;

/// The credentials for [`Security::Tls`].
#[cfg(feature = "tokio")]
pub mod tls {
    pub use tcp_mesh::tls::Tls;
}

/// The ID of a Raft group. Any number is valid, but the ID of a deleted group cannot be reused.
pub type GroupId = u64;

/// Maximum length of an encoded command, query or result: 8 MiB less 4 KiB.
pub const VALUE_MAX: usize = frame::PAYLOAD_MAX - (4 << 10);
