//! A server's persistent identity (the file `identity`), and the handshake that presents it to
//! peers.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use raft_log::NodeId;
use serde::{Deserialize, Serialize};

use crate::data_dir::write_durably;
use crate::error::Error;

/// The random ID of a data directory. A wiped directory gets a new one, which lets peers detect
/// that the server lost its state.
pub(crate) type DataDirId = u64;
/// The ID of a cluster: the first [`DataDirId`] registered in its log. It distinguishes clusters
/// that have the same name.
pub(crate) type ClusterId = u64;

const FILE: &str = "identity";
const IF_CORRUPT: &str = "If the file `identity` is corrupt, restore it from a backup";

/// The handshake request: a server's first frame on a connection to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The sender's cluster name.
    pub cluster: String,
    /// The sender's node ID.
    pub from: NodeId,
    /// The node ID of the intended receiver.
    pub to: NodeId,
    /// The sender's advertised address.
    pub address: String,
    /// The ID of the sender's data directory.
    pub folder: DataDirId,
    /// The sender's cluster ID, if known.
    pub cluster_id: Option<ClusterId>,
    /// Whether the sender's log is empty.
    pub is_empty: bool,
}

/// The handshake reply. It is sent again whenever the registered IDs of the members change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The responder's cluster ID, if known.
    pub cluster_id: Option<ClusterId>,
    /// Whether the responder's log is empty.
    pub is_empty: bool,
    /// The responder's commit index.
    pub commit: u64,
    /// Whether the initiator is a member as of `commit`.
    pub is_member: bool,
    /// The data directory ID registered for the initiator.
    pub folder: Option<DataDirId>,
}

/// Reads and verifies the identity file. Returns `None` if it does not exist.
///
/// # Errors
///
/// If the directory belongs to another server or cluster, or the file cannot be read.
pub(crate) fn read(dir: &Path, cluster: &str, id: NodeId) -> Result<Option<Identity>> {
    let path = dir.join(FILE);
    if !path.exists() {
        return Ok(None);
    }
    let bytes = fs::read(&path).with_context(|| path.display().to_string())?;
    let text = String::from_utf8_lossy(&bytes);
    let expected = owner_lines(cluster, id);
    let Some(rest) = text.strip_prefix(&expected) else {
        let actual = text.split("\nfolder-id ").next().unwrap_or_default();
        bail!(
            "{} belongs to {}, not to {}. {IF_CORRUPT}",
            dir.display(),
            actual.trim_end().replace('\n', ", "),
            expected.trim_end().replace('\n', ", ")
        );
    };
    // An old file has no directory ID.
    let dir_id = match rest.trim_end() {
        "" => None,
        line => {
            let dir_id = line.strip_prefix("folder-id ");
            let dir_id = dir_id.and_then(|dir_id| u64::from_str_radix(dir_id, 16).ok());
            ensure!(
                dir_id.is_some(),
                "{} has an unrecognized line: {line}. {IF_CORRUPT}",
                path.display()
            );
            dir_id
        }
    };
    Ok(Some(Identity { dir_id }))
}

/// Returns the cluster name and node ID that own a data directory.
///
/// # Errors
///
/// If the data directory has no valid file `identity`.
pub fn owner_of(dir: &Path) -> Result<(String, NodeId), Error> {
    let path = dir.join(FILE);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let (cluster, rest) = text.split_once("\nserver ").unwrap_or_default();
    let id = rest.lines().next().and_then(|id| id.parse().ok());
    let cluster = cluster.strip_prefix("cluster ");
    let (cluster, id) = cluster.zip(id).with_context(|| {
        format!(
            "{} does not name the server that owns this data directory",
            path.display()
        )
    })?;
    Ok((cluster.to_owned(), id))
}

/// The contents of an identity file, other than the cluster name and node ID, which have already
/// been verified.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    pub(crate) dir_id: Option<DataDirId>,
}

/// Writes the identity file with a new random directory ID.
pub(crate) fn write(dir: &Path, cluster: &str, id: NodeId) -> Result<()> {
    let text = format!(
        "{}folder-id {:016x}\n",
        owner_lines(cluster, id),
        getrandom::u64()?
    );
    write_durably(dir, FILE, text.as_bytes())
}

fn owner_lines(cluster: &str, id: NodeId) -> String {
    format!("cluster {cluster}\nserver {id}\n")
}
