//! Distributed shared memory for ordinary Linux processes. Page faults are intercepted with
//! userfaultfd, and nodes communicate over sockets.

mod engine;
mod events;
mod exchange;
mod frame;
mod links;
mod options;
mod pages;
mod partition;
mod peer_memory;
mod region;
mod service;
mod signals;
mod statistics;
mod store;
mod view;

pub use links::{JoinError, Peers};
pub use options::{Faults, Loss, OnLoss, Options};
pub use region::{Region, RegionError};
pub use statistics::{AccessEvent, Statistics};
pub use tcp_mesh::Security;
#[cfg(feature = "tls")]
pub use tcp_mesh::tls::Tls;
