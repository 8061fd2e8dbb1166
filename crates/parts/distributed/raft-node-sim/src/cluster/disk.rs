//! A disk in memory that fills up and loses power.

use std::ops::DerefMut;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_log::wal::Memory;
use raft_node::disk::{Disk, Storage, StorageError};

/// The index of the log's files in [`Contents::areas`].
pub const LOG: usize = 0;
/// The index of the snapshots' files in [`Contents::areas`].
pub const SNAPSHOTS: usize = 1;

/// What a [`SimDisk`] holds.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Contents {
    /// The files of the log and of the snapshots.
    pub areas: [Memory; 2],
    /// The size of the disk in bytes, if it is limited.
    pub capacity: Option<u64>,
    /// The number of further changes to the disk after which the power fails.
    pub(super) changes_left: Option<u64>,
    /// The number of syncs so far.
    pub syncs: u64,
    /// The number of file names that listings have returned so far.
    pub listed: u64,
}

impl Contents {
    /// Returns the size of an area's files.
    pub fn bytes(&self, area: usize) -> u64 {
        let files = &self.areas[area];
        let names = files.list().unwrap_or_default();
        names.iter().flat_map(|name| files.len(name)).sum()
    }

    /// Returns the size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.bytes(LOG) + self.bytes(SNAPSHOTS)
    }
}

/// A node's disk. Its clones share the contents.
#[derive(Clone, Debug, Default)]
pub struct SimDisk(Arc<Mutex<Contents>>);

impl SimDisk {
    /// Gives access to the contents.
    pub fn lock(&self) -> impl DerefMut<Target = Contents> {
        self.0.lock()
    }
}

impl Disk for SimDisk {
    fn log(&self) -> Box<dyn Storage + Send> {
        Box::new(Area(self.clone(), LOG))
    }

    fn snapshots(&self) -> Box<dyn Storage + Send> {
        Box::new(Area(self.clone(), SNAPSHOTS))
    }

    fn free_bytes(&self) -> u64 {
        let disk = self.lock();
        disk.capacity.map_or(u64::MAX, |capacity| {
            capacity.saturating_sub(disk.used_bytes())
        })
    }
}

struct Area(SimDisk, usize);

impl Area {
    fn change(
        &self,
        change: impl FnOnce(&mut Memory) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut disk = self.0.lock();
        if let Some(left) = &mut disk.changes_left {
            *left = left
                .checked_sub(1)
                .ok_or(StorageError::Failed { code: 5 })?;
        }
        change(&mut disk.areas[self.1])
    }
}

impl Storage for Area {
    fn list(&self) -> Result<Vec<String>, StorageError> {
        let mut disk = self.0.lock();
        let names = disk.areas[self.1].list()?;
        disk.listed += names.len() as u64;
        Ok(names)
    }

    fn len(&self, name: &str) -> Result<u64, StorageError> {
        self.0.lock().areas[self.1].len(name)
    }

    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError> {
        self.0.lock().areas[self.1].read(name, offset, bytes)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let growth = (offset + bytes.len() as u64).saturating_sub(self.len(name).unwrap_or(0));
        if growth > 0 && growth > self.0.free_bytes() {
            return Err(StorageError::NoSpace);
        }
        self.change(|files| files.write(name, offset, bytes))
    }

    fn sync(&mut self, name: &str) -> Result<(), StorageError> {
        self.0.lock().syncs += 1;
        self.change(|files| files.sync(name))
    }

    fn remove(&mut self, name: &str) -> Result<(), StorageError> {
        self.change(|files| files.remove(name))
    }

    fn rename(&mut self, name: &str, new: &str) -> Result<(), StorageError> {
        self.change(|files| files.rename(name, new))
    }
}
