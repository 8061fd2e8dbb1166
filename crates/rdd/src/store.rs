//! Blocks kept by an executor within a memory budget: in memory while they fit, then on disk.
//!
//! Sizes exclude data that the values point to, so a budget for strings is a lower bound.

use std::collections::HashMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::block::Block;
use crate::data::RddId;
use crate::task::{Output, StorageLevel};

/// A block that is kept. Dropping it frees its memory or file.
#[derive(Debug)]
pub(crate) enum StoredBlock {
    Memory {
        output: Output,
        used: Arc<AtomicUsize>,
    },
    Disk(tempfile::TempPath),
}

impl StoredBlock {
    /// Reads the block; `None` if its file is gone.
    pub(crate) fn block(&self) -> Option<Block> {
        match self {
            Self::Memory { output, .. } => Some(output.block()),
            Self::Disk(path) => std::fs::read(path)
                .ok()
                .map(|bytes| Block::Bytes(bytes.into())),
        }
    }
}

impl Drop for StoredBlock {
    fn drop(&mut self) {
        if let Self::Memory { output, used } = self {
            used.fetch_sub(output.bytes_shallow(), Ordering::Relaxed);
        }
    }
}

/// The blocks of persisted datasets, and the memory budget, which they share with shuffle blocks.
#[derive(Debug)]
pub(crate) struct BlockStore {
    folder: PathBuf,
    budget: usize,
    used: Arc<AtomicUsize>,
    cached: Mutex<Cached>,
}

#[derive(Debug, Default)]
struct Cached {
    entries: HashMap<(RddId, usize), Entry>,
    clock: u64,
}

#[derive(Debug)]
struct Entry {
    kept: StoredBlock,
    level: StorageLevel,
    /// The threads that have the block.
    holders: Vec<usize>,
    used_at: u64,
}

impl BlockStore {
    pub(crate) fn new(folder: &Path, budget: usize) -> Self {
        Self {
            folder: folder.to_owned(),
            budget,
            used: Arc::default(),
            cached: Mutex::default(),
        }
    }

    /// Keeps an output, on disk if the memory budget is used up.
    pub(crate) fn keep(&self, output: Output) -> io::Result<StoredBlock> {
        self.evict(output.bytes_shallow(), None);
        if self.fits(output.bytes_shallow()) {
            Ok(self.in_memory(output))
        } else {
            self.on_disk(&output)
        }
    }

    pub(crate) fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        cached.clock += 1;
        let clock = cached.clock;
        let entry = cached.entries.get_mut(&(rdd, partition))?;
        entry.used_at = clock;
        entry.kept.block()
    }

    /// Keeps a partition of a persisted dataset according to its level. If the disk is full, it is
    /// not kept.
    pub(crate) fn cache(
        &self,
        (rdd, partition): (RddId, usize),
        level: StorageLevel,
        output: Output,
        holders: Vec<usize>,
    ) {
        if level != StorageLevel::DiskOnly {
            self.evict(output.bytes_shallow(), Some(rdd));
        }
        let in_memory = level != StorageLevel::DiskOnly && self.fits(output.bytes_shallow());
        let kept = match level {
            StorageLevel::None => return,
            _ if in_memory => self.in_memory(output),
            StorageLevel::MemoryOnly => return,
            StorageLevel::MemoryAndDisk | StorageLevel::DiskOnly => match self.on_disk(&output) {
                Ok(kept) => kept,
                Err(_) => return,
            },
        };
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        cached.clock += 1;
        let used_at = cached.clock;
        cached.entries.insert(
            (rdd, partition),
            Entry {
                kept,
                level,
                holders,
                used_at,
            },
        );
    }

    pub(crate) fn unpersist(&self, rdd: RddId) {
        self.cached
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entries
            .retain(|(other, _), _| *other != rdd);
    }

    /// Drops the blocks that only this thread kept.
    pub(crate) fn lose(&self, thread: usize) {
        self.cached
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entries
            .retain(|_, entry| {
                entry.holders.retain(|keeper| *keeper != thread);
                !entry.holders.is_empty()
            });
    }

    /// Bytes currently in memory.
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    fn fits(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.budget
    }

    /// Drops the least recently used blocks or moves them to disk, except those of the dataset that
    /// is being kept: it would evict its own partitions one after the other.
    fn evict(&self, bytes: usize, of: Option<RddId>) {
        while !self.fits(bytes) {
            let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
            let oldest = cached
                .entries
                .iter()
                .filter(|((rdd, _), entry)| {
                    Some(*rdd) != of && matches!(entry.kept, StoredBlock::Memory { .. })
                })
                .min_by_key(|(_, entry)| entry.used_at)
                .map(|(key, _)| *key);
            let Some(entry) = oldest.and_then(|key| cached.entries.remove(&key)) else {
                return;
            };
            if let (StorageLevel::MemoryAndDisk, StoredBlock::Memory { output, .. }) =
                (entry.level, &entry.kept)
                && let (Ok(kept), Some(key)) = (self.on_disk(output), oldest)
            {
                cached.entries.insert(key, Entry { kept, ..entry });
            }
        }
    }

    fn in_memory(&self, output: Output) -> StoredBlock {
        self.used
            .fetch_add(output.bytes_shallow(), Ordering::Relaxed);
        StoredBlock::Memory {
            output,
            used: self.used.clone(),
        }
    }

    fn on_disk(&self, output: &Output) -> io::Result<StoredBlock> {
        let mut file = tempfile::Builder::new()
            .prefix("rdd-block-")
            .tempfile_in(&self.folder)?;
        file.write_all(&output.bytes())?;
        Ok(StoredBlock::Disk(file.into_temp_path()))
    }
}
