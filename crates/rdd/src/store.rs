//! Blocks kept by an executor within a memory budget: in memory while they fit, then on disk.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::block::Block;
use crate::data::RddId;
use crate::disk_block::{ChunkWriter, DiskBlock};
use crate::output::Output;
use crate::task::StorageLevel;

/// A block that is kept. Dropping it frees its memory or file.
#[derive(Debug)]
pub(crate) enum StoredBlock {
    Memory {
        output: Output,
        _reservation: Reservation,
    },
    /// A block outside the budget: on disk, or a result that the program is about to receive.
    Uncounted(Block),
}

impl StoredBlock {
    pub(crate) fn block(&self) -> Block {
        match self {
            Self::Memory { output, .. } => output.block(),
            Self::Uncounted(block) => block.clone(),
        }
    }
}

/// A part of the budget, returned on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    bytes: usize,
    used: Arc<AtomicUsize>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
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

    /// Keeps the blocks of a map task: in memory up to half of the budget, otherwise on disk.
    pub(crate) fn keep(&self, outputs: &[Output]) -> io::Result<Vec<StoredBlock>> {
        let in_memory = |output: &Output| match output.block() {
            block if block.on_disk().is_some() => Some(StoredBlock::Uncounted(block)),
            _ => self.in_memory(output, output.deep_size(), self.budget / 2),
        };
        match outputs.iter().map(in_memory).collect() {
            Some(blocks) => Ok(blocks),
            None => self.write(outputs),
        }
    }

    pub(crate) fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        cached.clock += 1;
        let clock = cached.clock;
        let entry = cached.entries.get_mut(&(rdd, partition))?;
        entry.used_at = clock;
        Some(entry.kept.block())
    }

    /// Keeps a partition of a persisted dataset according to its level. If the disk is full, it is
    /// not kept.
    pub(crate) fn cache(
        &self,
        (rdd, partition): (RddId, usize),
        level: StorageLevel,
        output: &Output,
        holders: Vec<usize>,
    ) {
        let bytes = output.deep_size();
        let mut in_memory = None;
        if level != StorageLevel::DiskOnly && bytes <= self.capacity() {
            self.evict(bytes, rdd);
            in_memory = self.in_memory(output, bytes, self.capacity());
        }
        let kept = match (level, in_memory) {
            (StorageLevel::None, _) | (StorageLevel::MemoryOnly, None) => return,
            (_, Some(kept)) => kept,
            (_, None) => match self.on_disk(output) {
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

    /// The part of the budget for all blocks. The rest is for the buffers of tasks.
    fn capacity(&self) -> usize {
        self.budget - self.budget / 3
    }

    fn fits(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.capacity()
    }

    /// Drops the least recently used blocks or moves them to disk, except those of the dataset that
    /// is being kept: it would evict its own partitions one after the other.
    fn evict(&self, bytes: usize, of: RddId) {
        while !self.fits(bytes) {
            let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
            let oldest = cached
                .entries
                .iter()
                .filter(|((rdd, _), entry)| {
                    *rdd != of && matches!(entry.kept, StoredBlock::Memory { .. })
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

    /// Keeps an output of `bytes` in memory, unless more than `limit` would then be in use.
    fn in_memory(&self, output: &Output, bytes: usize, limit: usize) -> Option<StoredBlock> {
        let before = self.used.fetch_add(bytes, Ordering::Relaxed);
        let reservation = Reservation {
            bytes,
            used: self.used.clone(),
        };
        // Estimates miss spare capacity, which may double a string. Removing it costs a copy, so
        // that is done only when a significant part of the budget is in use.
        let compact = before + bytes > self.budget / 8 || output.block().on_disk().is_some();
        (before + bytes <= limit).then(|| StoredBlock::Memory {
            output: if compact {
                output.compacted()
            } else {
                output.clone()
            },
            _reservation: reservation,
        })
    }

    fn on_disk(&self, output: &Output) -> io::Result<StoredBlock> {
        match output.block() {
            block if block.on_disk().is_some() => Ok(StoredBlock::Uncounted(block)),
            _ => Ok(self.write(std::slice::from_ref(output))?.remove(0)),
        }
    }

    /// Writes outputs to one file.
    fn write(&self, outputs: &[Output]) -> io::Result<Vec<StoredBlock>> {
        let mut file = ChunkWriter::temporary(&self.folder)?;
        let mut blocks = vec![Vec::new(); outputs.len()];
        for (output, chunks) in outputs.iter().zip(&mut blocks) {
            output.each_chunk(&mut |piece, count, bytes| {
                chunks.push(file.write(piece, count, bytes)?);
                Ok(())
            })?;
        }
        let path = file.finish()?;
        let blocks = blocks.into_iter().map(|chunks| DiskBlock {
            path: path.clone(),
            chunks: chunks.into(),
        });
        Ok(blocks
            .map(|block| StoredBlock::Uncounted(block.into()))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::StorageLevel::{DiskOnly, MemoryAndDisk, MemoryOnly};

    /// Partition 0 of datasets 0 to 3: in memory, on disk, or absent.
    fn places(store: &BlockStore) -> String {
        let place = |block: Block| block.on_disk().map_or('m', |_| 'd');
        (0..4)
            .map(|rdd| store.cached(RddId(rdd), 0).map_or('-', place))
            .collect()
    }

    #[test]
    fn least_recently_used_blocks_of_other_datasets_are_evicted() {
        let directory = tempfile::tempdir().unwrap();
        // Two thirds of the budget are for blocks.
        let store = BlockStore::new(directory.path(), 300);
        for (rdd, partition, level, bytes, expected) in [
            (1, 0, MemoryOnly, 100, "-m--"),
            (0, 0, MemoryAndDisk, 100, "mm--"),
            (2, 0, MemoryOnly, 201, "mm--"),
            (3, 0, DiskOnly, 1, "mm-d"),
            (2, 0, MemoryOnly, 100, "dmmd"),
            (1, 1, MemoryOnly, 100, "dm-d"),
            (1, 2, MemoryOnly, 100, "dm-d"),
        ] {
            let output = Output::of(vec![0u8; bytes]);
            let holders = vec![5, usize::from(level == DiskOnly)];
            store.cache((RddId(rdd), partition), level, &output, holders);
            assert_eq!(places(&store), expected);
        }
        for (thread, expected) in [(5, "dm-d"), (1, "dm--")] {
            store.lose(thread);
            assert_eq!((&*places(&store), store.used()), (expected, 200));
        }
        store.unpersist(RddId(1));
        assert_eq!((&*places(&store), store.used()), ("d---", 0));
    }

    #[test]
    fn shuffle_blocks_take_half_of_the_budget_and_are_compacted_above_an_eighth() {
        let directory = tempfile::tempdir().unwrap();
        let store = BlockStore::new(directory.path(), 8 * 48);
        let mut kept = Vec::new();
        for (capacity, used) in [(99, 48), (0, 96), (0, 144), (0, 192), (0, 192)] {
            let output = Output::of(vec![String::with_capacity(99)]);
            let stored = store.keep(&[output]).unwrap().remove(0);
            let values = stored.block().values::<String>().unwrap();
            assert_eq!((values[0].capacity(), store.used()), (capacity, used));
            kept.push(stored);
        }
    }
}
