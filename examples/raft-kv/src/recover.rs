//! A new cluster from one folder, if the majority of the old one is lost for good.

use std::io;
use std::ops::Deref;
use std::path::Path;

use anyhow::Result;
use raft_log::NodeId;
use raft_server::recover;

use crate::KeyValue;

/// The contents of a folder, which is not changed.
#[derive(Debug)]
pub struct Remains(recover::RecoverySource<KeyValue>);

impl Remains {
    /// Reads the folder of a stopped server, or a copy of one.
    ///
    /// # Errors
    ///
    /// If a server uses the folder, or its log cannot be read.
    pub fn read(folder: &Path) -> Result<Self> {
        Ok(Self(recover::RecoverySource::read(folder)?))
    }

    /// Passes all keys, in order, and their values to `told`.
    ///
    /// # Errors
    ///
    /// Those of `told`, or if the folder for temporary files has no space.
    pub fn values(&self, mut told: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        let told = |key: &[u8], value: &[u8]| {
            let told = told(key, value);
            told.map_err(|error| error.downcast().unwrap_or_else(io::Error::other))
        };
        Ok(self.0.values(told)?)
    }

    /// Creates the folder of server `id` of a new cluster, with all contents and no other member.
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
