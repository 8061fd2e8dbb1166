#![doc = include_str!("../README.md")]
#![cfg_attr(not(feature = "linux"), forbid(unsafe_code))]
#![cfg_attr(feature = "linux", deny(unsafe_code))]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod config;
mod error;
#[cfg(feature = "linux")]
pub mod linux;
#[cfg(feature = "mutation")]
mod mutation;
pub mod protocol;
mod release;
mod rules;
mod types;

pub use config::{Config, Manager, Placement};
pub use error::{ConfigError, ProtocolError};
#[cfg(feature = "mutation")]
pub use mutation::Mutation;
pub use protocol::message::Message;
pub use protocol::node::{Memory, Node, PageStatus};
pub use types::{Access, NodeId, NodeSet, PageId, Time};

/// The parts of the feature `linux` that do no I/O, for this crate's tests. They carry no promise,
/// and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::protocol::snapshot::{SavedPage, SnapshotAction, SnapshotChannels, assemble};
    pub use crate::release::{Change, Merge, ReleaseMessage, ReleaseNode};
}
