//! The owner of a folder, from the file `identity`, and the greetings of servers.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use raft_log::NodeId;
use serde::{Deserialize, Serialize};

use crate::data_dir::write_durably;
use crate::error::Error;
use crate::tls::random;

/// Number of one folder of one server. A folder that is emptied gets another number.
pub type DataDirId = u64;
/// Number of a cluster: the [`FolderId`] that its log recorded first. Clusters with the same name
/// have different numbers.
pub type ClusterId = u64;

/// The former name of [`DataDirId`].
#[deprecated = "renamed to `DataDirId`"]
pub type FolderId = DataDirId;

const FILE: &str = "identity";

/// The greeting of a server, its first frame on a connection to another server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The name of its cluster.
    pub cluster: String,
    /// Its number.
    pub from: NodeId,
    /// The number of the server that it expects.
    pub to: NodeId,
    /// Its address.
    pub address: String,
    /// Its folder.
    pub folder: DataDirId,
    /// Its cluster, if its log contains the number.
    pub cluster_id: Option<ClusterId>,
    /// Whether its log is empty.
    pub is_empty: bool,
}

/// The reply to a greeting, which is sent again after changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The cluster of the replying server, if its log contains the number.
    pub cluster_id: Option<ClusterId>,
    /// Whether the log of the replying server is empty.
    pub is_empty: bool,
    /// The last entry that the replying server knows to be committed. The next fields are as of
    /// that entry.
    pub commit: u64,
    /// Whether the greeting server is a member.
    pub is_member: bool,
    /// The folder that the log has recorded for the greeting server.
    pub folder: Option<DataDirId>,
}

/// Reads the number of a folder.
///
/// # Errors
///
/// If the folder belongs to another server or cluster, or the file cannot be read. Returns `None`
/// if there is no such file.
pub(crate) fn read(dir: &Path, cluster: &str, id: NodeId) -> Result<Option<Identity>> {
    let path = dir.join(FILE);
    if !path.exists() {
        return Ok(None);
    }
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let expected = owner_lines(cluster, id);
    let Some(rest) = text.strip_prefix(&expected) else {
        let actual = text.split("\nfolder-id ").next().unwrap_or_default();
        bail!(
            "{} belongs to {}, not to {}",
            dir.display(),
            actual.trim_end().replace('\n', ", "),
            expected.trim_end().replace('\n', ", ")
        );
    };
    // Folders that were made before folders had numbers end here.
    let dir_id = match rest.trim_end() {
        "" => None,
        line => {
            let dir_id = line.strip_prefix("folder-id ");
            let dir_id = dir_id.and_then(|dir_id| u64::from_str_radix(dir_id, 16).ok());
            ensure!(
                dir_id.is_some(),
                "{} says what this release does not know: {line}",
                path.display()
            );
            dir_id
        }
    };
    Ok(Some(Identity { dir_id }))
}

/// Returns the names of the cluster and of the server that own this folder.
///
/// # Errors
///
/// If the folder has no valid file `identity`.
pub fn owner_of(dir: &Path) -> Result<(String, NodeId), Error> {
    let path = dir.join(FILE);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let (cluster, rest) = text.split_once("\nserver ").unwrap_or_default();
    let id = rest.lines().next().and_then(|id| id.parse().ok());
    let cluster = cluster.strip_prefix("cluster ");
    let (cluster, id) = cluster.zip(id).with_context(|| {
        format!(
            "{} does not name the server that owns this folder",
            path.display()
        )
    })?;
    Ok((cluster.to_owned(), id))
}

/// The contents of the file besides the owner.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    pub(crate) dir_id: Option<DataDirId>,
}

/// Records the owner of a folder, and gives the folder a number.
pub(crate) fn write(dir: &Path, cluster: &str, id: NodeId) -> Result<()> {
    let text = format!("{}folder-id {:016x}\n", owner_lines(cluster, id), random()?);
    write_durably(dir, FILE, text.as_bytes())
}

fn owner_lines(cluster: &str, id: NodeId) -> String {
    format!("cluster {cluster}\nserver {id}\n")
}
