//! Opens and inspects a server's data directory.

use std::path::Path;

use anyhow::Result;
use raft_log::{Membership, NodeId};
use raft_server::data_dir;

use crate::KeyValue;

/// The state that a server loads at startup.
pub type Opened = data_dir::Opened<KeyValue>;

/// Opens the data directory of server `id`, or creates it with the initial `members`, which are
/// empty for a joining server.
///
/// # Errors
///
/// If the directory belongs to another server, is in use, or has lost its log.
pub fn open(folder: &Path, cluster: &str, id: NodeId, members: &Membership) -> Result<Opened> {
    Ok(data_dir::open(folder, cluster, id, members)?)
}

/// Flips a bit in a stopped server's log. Returns the index of the corrupted entry.
///
/// # Errors
///
/// If the log cannot be read, is damaged already, or has no entry.
pub fn flip_a_bit(folder: &Path) -> Result<u64> {
    Ok(data_dir::flip_a_bit(folder)?)
}
