#![doc = include_str!("../README.md")]
#![cfg_attr(not(feature = "linux"), forbid(unsafe_code))]
#![cfg_attr(feature = "linux", deny(unsafe_code))]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod compat;
mod config;
mod error;
#[cfg(feature = "linux")]
pub mod linux;
#[cfg(feature = "mutation")]
mod mutation;
pub mod protocol;
pub mod release;
mod rules;
mod types;

pub use chandy_lamport;
pub use compat::root::*;
pub use config::{Config, Manager, Placement};
pub use error::{ConfigError, ProtocolError};
#[cfg(feature = "mutation")]
pub use mutation::Mutation;
pub use protocol::message::Message;
pub use protocol::node::{Memory, Node, PageStatus};
pub use types::{Access, NodeId, NodeSet, PageId, Time};
