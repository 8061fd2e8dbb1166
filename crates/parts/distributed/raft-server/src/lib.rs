#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod applied_index;
pub mod client;
mod data_dir;
mod error;
mod foreign_protocol;
mod identity;
mod incarnations;
pub mod key_value;
mod message;
mod names;
mod panics;
mod program;
pub mod protocol;
pub mod recover;
mod release;
pub mod server;
mod service;
pub mod state_machine;
pub mod store;
mod stream;
pub mod tls;

pub use error::Error;
use internal::frame;
pub use program::{Outcome, Program, Values};
pub use tcp_mesh::Security;

/// What `raft-kv` and this crate's tests need. It carries no promise, and may change in any
/// release.
#[doc(hidden)]
pub mod internal {
    pub use raft_node::internal::frame;

    pub use crate::data_dir::flip_a_bit;
    pub use crate::identity::{Answer, Greeting, owner_of};
    pub use crate::incarnations::{DataDirState, IncarnationHistory, PeerView};
    pub use crate::message::Envelope;
    pub use crate::names::{check, resolve_all};
    pub use crate::stream::Stream;
}
