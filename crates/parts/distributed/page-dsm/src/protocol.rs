//! The messages of the sequential consistency protocol that [`Node`](crate::Node)
//! implements.
//!
//! It is a write-invalidate protocol after Li and Hudak: a page has one writer or many readers, and
//! its manager serializes the requests for it.

mod departure;
mod holder;
mod manager;
pub(crate) mod message;
pub(crate) mod node;
mod recovery;
mod replication;
pub(crate) mod snapshot;

pub use message::{Body, Grant, Report};
