//! The files that the store adds to a data directory, and those of a backup.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{self, Path};

use anyhow::{Context, Result, ensure};
use durable_files::NewFile;
use raft_node::NodeId;
use tempfile::TempDir;

/// In a data directory, the map with the values.
pub const STATE: &str = "state.map";
/// In a backup, the file that `raft-node` has written.
pub const BACKUP: &str = "state.backup";
const OWNER: &str = "owner";

/// The server that has written a directory. It gives `recover` its defaults.
#[derive(Clone, Debug)]
pub struct Owner {
    /// The cluster's name.
    pub cluster: String,
    /// The server's ID.
    pub server: NodeId,
}

impl Owner {
    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let path = directory.join(OWNER);
        let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let parse = || {
            let (server, cluster) = text.trim_end_matches(['\r', '\n']).split_once(' ')?;
            Some(Self {
                cluster: cluster.to_owned(),
                server: server.parse().ok()?,
            })
        };
        parse().with_context(|| format!("{} is not \"ID CLUSTER\"", path.display()))
    }

    /// Stores this in a directory.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn write(&self, directory: &Path) -> Result<()> {
        let new = NewFile::create(&directory.join(OWNER))?;
        writeln!(new.file(), "{} {}", self.server, self.cluster)?;
        new.keep()?;
        Ok(())
    }
}

/// Creates a private directory beside `target`, in which that is prepared.
///
/// # Errors
///
/// If `target` has files, or its parent cannot be written.
pub fn stage(target: &Path, prefix: &str) -> Result<TempDir> {
    ensure!(
        !fs::read_dir(target).is_ok_and(|mut files| files.next().is_some()),
        "{} is not empty: choose a new directory",
        target.display()
    );
    let absolute = path::absolute(target)?;
    let parent = absolute.parent().unwrap_or(&absolute);
    let mut builder = tempfile::Builder::new();
    builder
        .prefix(prefix)
        .permissions(PermissionsExt::from_mode(0o700));
    durable_files::create_published_dir_all(parent)
        .and_then(|()| builder.tempdir_in(parent))
        .with_context(|| format!("cannot create {}", target.display()))
}

/// Gives a prepared directory its name, so that `target` is either complete or missing.
///
/// # Errors
///
/// If the disk fails.
pub fn publish(prepared: &Path, target: &Path) -> Result<()> {
    let target = path::absolute(target)?;
    fs::rename(prepared, &target).with_context(|| {
        format!(
            "cannot create {}: if it is a mount point, name a directory in it",
            target.display()
        )
    })?;
    Ok(durable_files::sync_dir(target.parent().unwrap_or(&target))?)
}
