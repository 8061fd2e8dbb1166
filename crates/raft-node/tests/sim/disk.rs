//! A disk in memory that fills up and loses power.

use std::sync::{Arc, Mutex, MutexGuard};

use raft_log::wal::Memory;
use raft_node::disk::{Disk, Storage, StorageError};

pub(crate) const LOG: usize = 0;
pub(crate) const SNAPSHOTS: usize = 1;

#[derive(Clone, Default)]
pub(crate) struct Contents {
    pub(crate) areas: [Memory; 2],
    pub(crate) capacity: Option<u64>,
    /// The number of further changes to the disk after which the power fails.
    pub(crate) changes_left: Option<u64>,
    pub(crate) syncs: u64,
}

impl Contents {
    pub(crate) fn bytes(&self, area: usize) -> u64 {
        let files = &self.areas[area];
        files
            .list()
            .unwrap()
            .iter()
            .map(|name| files.len(name).unwrap())
            .sum()
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.bytes(LOG) + self.bytes(SNAPSHOTS)
    }
}

#[derive(Clone, Default)]
pub(crate) struct SimDisk(Arc<Mutex<Contents>>);

impl SimDisk {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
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
        self.0.lock().areas[self.1].list()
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
