//! A server's folder.

use std::path::Path;

use anyhow::Result;
use raft_log::{Membership, NodeId};
use raft_server::data_dir;

use crate::KeyValue;

/// What a server finds when it starts.
pub type Opened = data_dir::Opened<KeyValue>;

/// Opens the folder of server `id`, or creates it with these first members, or none if it joins.
///
/// # Errors
///
/// If the folder belongs to another server, is in use, or has lost its log.
pub fn open(folder: &Path, cluster: &str, id: NodeId, members: &Membership) -> Result<Opened> {
    Ok(data_dir::open(folder, cluster, id, members)?)
}

/// Flips a bit in the log of a stopped server, as a disk may. Returns the entry that it was in.
///
/// # Errors
///
/// If the log cannot be read, is damaged already, or has no entry.
pub fn flip_a_bit(folder: &Path) -> Result<u64> {
    Ok(data_dir::flip_a_bit(folder)?)
}
