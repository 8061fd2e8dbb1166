//! Downloads the state of a running cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{self, Path};

use anyhow::{Context, Result, bail, ensure};
use raft_log::Position;

use super::{Client, ClientError};
use crate::error::Error;
use crate::program::Program;
use crate::protocol::{BackupHeader, Reply, Request, backup_id};
use crate::recover::{write_log, write_snapshot};
use crate::{data_dir, frame};

impl<P: Program> Client<P> {
    /// Copies the state of the running cluster into the new directory `dir`, and returns the last
    /// entry in it. The copy is consistent, has checksums, and includes every write that was
    /// acknowledged before the call. [`RecoverySource`](crate::recover::RecoverySource) turns it
    /// into a new cluster. The client's timeout applies to each MiB.
    ///
    /// # Errors
    ///
    /// If `dir` exists, the disk fails, the cluster has no quorum, or the connection is lost.
    /// `dir` appears only once the copy is complete.
    pub fn backup(&mut self, dir: &Path) -> Result<Position, Error> {
        let result = self.download(dir);
        // Closing the connection makes the server drop an unfinished backup.
        self.stream.take_if(|_| result.is_err());
        Ok(result?)
    }

    fn download(&mut self, dir: &Path) -> Result<Position> {
        ensure!(
            !dir.exists(),
            "{} exists: choose a new directory",
            dir.display()
        );
        let target = path::absolute(dir)?;
        let parent = target.parent().unwrap_or(&target);
        let mut builder = tempfile::Builder::new();
        builder
            .prefix("unfinished-backup-")
            .permissions(PermissionsExt::from_mode(0o700));
        let mut staging = durable_files::create_published_dir_all(parent)
            .and_then(|()| builder.tempdir_in(parent))
            .with_context(|| format!("cannot create {}", dir.display()))?;
        data_dir::write_durably(staging.path(), data_dir::BACKUP, b"")?;
        let BackupHeader {
            cluster,
            server,
            last,
        } = frame::decode(&self.backup_chunk(0)?.unwrap_or_default())?;
        let data = write_snapshot(staging.path(), last, 0, &mut |output| {
            let mut number = 1;
            while let Some(chunk) = self.backup_chunk(number)? {
                output
                    .write_all(&chunk)
                    .with_context(|| format!("cannot write {}", dir.display()))?;
                number += 1;
            }
            Ok(())
        })?;
        write_log(staging.path(), (&cluster, server), last.term, last, data)?;
        fs::rename(&staging, &target)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        staging.disable_cleanup(true);
        durable_files::sync_dir(parent)?;
        Ok(last)
    }

    fn backup_chunk(&mut self, number: u64) -> Result<Option<Vec<u8>>> {
        match self.call_with_id(backup_id(number), &Request::Snapshot)? {
            Reply::Value(chunk) => Ok(chunk),
            other => bail!(ClientError::Unexpected(Box::new(other))),
        }
    }
}
