//! A replicated key-value store on `raft-node`.
#![forbid(unsafe_code)]

pub mod client;
pub mod directory;
pub mod source;
pub mod store;
