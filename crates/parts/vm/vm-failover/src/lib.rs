#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod arbiter;
mod checkpoint;
mod disk;
mod event;
mod guest;
mod host;
mod link;
mod memory;
pub mod network;

pub use event::{Event, Observer, Traffic};
pub use guest::Loaded;
pub use host::{Cluster, Faults, Host, HostError, Pair};
pub use tcp_mesh::Security;
pub use tcp_mesh::tls::Tls;
