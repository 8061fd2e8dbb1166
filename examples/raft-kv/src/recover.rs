//! Creates a new cluster from one data directory, after a permanent loss of quorum.

use std::io;
use std::ops::Deref;
use std::path::Path;

use anyhow::Result;
use raft_log::NodeId;
use raft_server::recover;

use crate::KeyValue;

/// A read-only view of a stopped server's data directory.
#[derive(Debug)]
pub struct Remains(recover::RecoverySource<KeyValue>);

impl Remains {
    /// Reads the data directory of a stopped server, or a copy of one.
    ///
    /// # Errors
    ///
    /// If a server uses the directory, or its log cannot be read.
    pub fn read(folder: &Path) -> Result<Self> {
        Ok(Self(recover::RecoverySource::read(folder)?))
    }

    /// Calls `visit` with each key and its value, in key order.
    ///
    /// # Errors
    ///
    /// If `visit` fails, or the temporary directory has no space.
    pub fn values(&self, mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        let visit = |key: &[u8], value: &[u8]| {
            let visit = visit(key, value);
            visit.map_err(|error| error.downcast().unwrap_or_else(io::Error::other))
        };
        Ok(self.0.values(visit)?)
    }

    /// Creates the data directory of a new cluster's only member, `id`, with all the data.
    ///
    /// # Errors
    ///
    /// If `folder` is not empty, or the disk fails.
    pub fn begin_cluster(&self, folder: &Path, cluster: &str, id: NodeId) -> Result<()> {
        Ok(self.0.begin_cluster(folder, cluster, id)?)
    }
}

impl Deref for Remains {
    type Target = recover::RecoverySource<KeyValue>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
