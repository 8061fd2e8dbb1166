//! An executor's block store. Blocks stay in memory while they fit the budget, and otherwise go to
//! disk.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tempfile::TempPath;

use crate::data::RddId;
use crate::storage::block::Block;
use crate::storage::block_file;
use crate::storage::disk_block::{ChunkedBlock, temporary_file};
use crate::storage::output::Output;
use crate::storage::task::StorageLevel;

/// A stored block. Dropping it frees its memory or file.
///
/// This type must stay within three words, because a shuffle stores one block for every combination
/// of map task and reduce task.
#[derive(Debug)]
pub(crate) enum StoredBlock {
    Memory(Box<(Output, Reservation)>),
    /// A byte range of a file. The block's chunk index is read on demand.
    File(Arc<TempPath>, Range<u32>),
    /// A block that is not charged to the memory budget, because it is empty, is on disk, or
    /// cannot be written there.
    Uncounted(Block),
}

impl StoredBlock {
    pub(crate) fn block(&self) -> Block {
        match self {
            Self::Memory(stored) => stored.0.block(),
            Self::File(path, range) => open(path, range.start.into()..range.end.into()),
            Self::Uncounted(block) => block.clone(),
        }
    }
}

/// Opens a block in a file. If the file is corrupt, returns a truncated block, which fails when
/// read.
fn open(path: &Arc<TempPath>, range: Range<u64>) -> Block {
    block_file::open_shared(path.clone(), range).unwrap_or_else(|| Block::Bytes(Arc::default()))
}

fn is_on_disk(block: &Block) -> bool {
    block.chunked().is_some_and(ChunkedBlock::is_on_disk)
}

/// A reserved part of the memory budget, which is released on drop.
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

/// Caches persisted partitions, and tracks the memory budget that they share with shuffle blocks.
#[derive(Debug)]
pub(crate) struct BlockStore {
    directory: PathBuf,
    budget: usize,
    used: Arc<AtomicUsize>,
    cached: Mutex<BlockCache>,
}

#[derive(Debug, Default)]
struct BlockCache {
    entries: HashMap<(RddId, usize), Entry>,
    clock: u64,
}

#[derive(Debug)]
struct Entry {
    stored: StoredBlock,
    level: StorageLevel,
    /// The worker threads that count as holding a replica. The block is dropped when all of them
    /// are lost.
    holders: Vec<usize>,
    used_at: u64,
}

impl BlockStore {
    pub(crate) fn new(directory: &Path, budget: usize) -> Self {
        Self {
            directory: directory.to_owned(),
            budget,
            used: Arc::default(),
            cached: Mutex::default(),
        }
    }

    /// Stores the blocks of a map task. They are written to disk if they would raise memory usage
    /// above half of the budget.
    pub(crate) fn put_map_outputs(&self, outputs: &[Output]) -> io::Result<Vec<StoredBlock>> {
        // Use a higher limit for blocks that have already spilled. Only their chunk indexes need
        // memory, and rewriting them to a new file would be expensive.
        let spilled = outputs.iter().any(|output| is_on_disk(&output.block()));
        let limit = if spilled {
            self.capacity()
        } else {
            self.budget / 2
        };
        let reservations = outputs
            .iter()
            .map(|output| self.reserve(output.memory(), limit));
        let Some(reservations) = reservations.collect::<Option<Vec<_>>>() else {
            return self.write(outputs);
        };
        let blocks = outputs
            .iter()
            .zip(reservations)
            .map(|(output, reservation)| {
                if reservation.bytes == 0 {
                    StoredBlock::Uncounted(Block::empty())
                } else {
                    StoredBlock::Memory(Box::new((output.clone(), reservation)))
                }
            });
        Ok(blocks.collect())
    }

    pub(crate) fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        let mut cached = self.cached.lock();
        cached.clock += 1;
        let clock = cached.clock;
        let entry = cached.entries.get_mut(&(rdd, partition))?;
        entry.used_at = clock;
        Some(entry.stored.block())
    }

    /// Stores a partition of a persisted dataset at the given storage level. If it must go to disk
    /// and the write fails, the partition is not stored.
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
            let reservation = self.reserve(bytes, self.capacity());
            in_memory = reservation.map(|reservation| self.store_in_memory(output, reservation));
        }
        let stored = match (level, in_memory) {
            (StorageLevel::None, _) | (StorageLevel::MemoryOnly, None) => return,
            (_, Some(stored)) => stored,
            (_, None) => match self.store_on_disk(output) {
                Ok(stored) => stored,
                Err(_) => return,
            },
        };
        let mut cached = self.cached.lock();
        cached.clock += 1;
        let used_at = cached.clock;
        cached.entries.insert(
            (rdd, partition),
            Entry {
                stored,
                level,
                holders,
                used_at,
            },
        );
    }

    pub(crate) fn unpersist(&self, rdd: RddId) {
        self.cached
            .lock()
            .entries
            .retain(|(other, _), _| *other != rdd);
    }

    /// Removes `thread` as a holder, and drops the blocks that have no holder left.
    pub(crate) fn remove_holder(&self, thread: usize) {
        self.cached.lock().entries.retain(|_, entry| {
            entry.holders.retain(|holder| *holder != thread);
            !entry.holders.is_empty()
        });
    }

    /// Returns the number of bytes that stored blocks occupy in memory.
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns the part of the budget that blocks may use. The remaining third is reserved for task
    /// buffers.
    fn capacity(&self) -> usize {
        self.budget - self.budget / 3
    }

    fn fits(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.capacity()
    }

    /// Evicts the least recently used blocks until `bytes` fit. Blocks of the dataset `protected`
    /// are exempt, because a scan would otherwise keep evicting its own partitions.
    fn evict(&self, bytes: usize, protected: RddId) {
        while !self.fits(bytes) {
            let mut cached = self.cached.lock();
            let oldest = cached
                .entries
                .iter()
                .filter(|((rdd, _), entry)| {
                    *rdd != protected && matches!(entry.stored, StoredBlock::Memory(_))
                })
                .min_by_key(|(_, entry)| entry.used_at)
                .map(|(key, _)| *key);
            let Some(entry) = oldest.and_then(|key| cached.entries.remove(&key)) else {
                return;
            };
            if let (StorageLevel::MemoryAndDisk, StoredBlock::Memory(stored)) =
                (entry.level, &entry.stored)
                && let (Ok(stored), Some(key)) = (self.store_on_disk(&stored.0), oldest)
            {
                cached.entries.insert(key, Entry { stored, ..entry });
            }
        }
    }

    /// Reserves `bytes`, unless more than `limit` would then be in use.
    fn reserve(&self, bytes: usize, limit: usize) -> Option<Reservation> {
        // Reserve before checking, so that concurrent callers cannot claim the same free space. A
        // rejected reservation is released when it is dropped.
        let before = self.used.fetch_add(bytes, Ordering::Relaxed);
        let reservation = Reservation {
            bytes,
            used: self.used.clone(),
        };
        (bytes == 0 || before + bytes <= limit).then_some(reservation)
    }

    fn store_in_memory(&self, output: &Output, reservation: Reservation) -> StoredBlock {
        // Spare capacity can double the size of a string. Removing it requires a copy, so
        // compact only once a significant part of the budget is in use.
        let compact = self.used() > self.budget / 8 || is_on_disk(&output.block());
        let output = if compact {
            output.compacted()
        } else {
            output.clone()
        };
        StoredBlock::Memory(Box::new((output, reservation)))
    }

    fn store_on_disk(&self, output: &Output) -> io::Result<StoredBlock> {
        match output.block() {
            block if is_on_disk(&block) => Ok(StoredBlock::Uncounted(block)),
            _ => Ok(self.write(std::slice::from_ref(output))?.remove(0)),
        }
    }

    /// Writes outputs to one file.
    fn write(&self, outputs: &[Output]) -> io::Result<Vec<StoredBlock>> {
        let (mut file, path) = temporary_file(&self.directory)?;
        let (ends, path) = (block_file::write(&mut file, outputs)?, Arc::new(path));
        let blocks = (0..ends.len()).map(|index| {
            let range = block_file::range(&ends, index).expect("an index of `ends`");
            match (u32::try_from(range.start), u32::try_from(range.end)) {
                (Ok(start), Ok(end)) => StoredBlock::File(path.clone(), start..end),
                _ => StoredBlock::Uncounted(open(&path, range)),
            }
        });
        Ok(blocks.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::task::StorageLevel::{DiskOnly, MemoryAndDisk, MemoryOnly};

    /// Reports where partition 0 of datasets 0 to 3 is stored: `m` for memory, `d` for disk and `-`
    /// for nowhere.
    fn locations(store: &BlockStore) -> String {
        let location = |block: Block| if is_on_disk(&block) { 'd' } else { 'm' };
        (0..4)
            .map(|rdd| store.cached(RddId(rdd), 0).map_or('-', location))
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
            assert_eq!(locations(&store), expected);
        }
        for (thread, expected) in [(5, "dm-d"), (1, "dm--")] {
            store.remove_holder(thread);
            assert_eq!((&*locations(&store), store.used()), (expected, 200));
        }
        store.unpersist(RddId(1));
        assert_eq!((&*locations(&store), store.used()), ("d---", 0));
    }

    #[test]
    fn shuffle_blocks_spill_above_half_of_budget() {
        let directory = tempfile::tempdir().unwrap();
        let values = [vec![], vec![7u8], vec![]];
        let outputs = values.clone().map(Output::of);
        let bytes = outputs[1].memory();
        let (store, mut retained) = (BlockStore::new(directory.path(), 4 * bytes), Vec::new());
        for blocks in [1, 2, 2] {
            let stored = store.put_map_outputs(&outputs).unwrap();
            for (stored, values) in stored.iter().zip(&values) {
                assert_eq!(*stored.block().values::<u8>().unwrap(), *values);
            }
            assert_eq!(store.used(), blocks * bytes);
            retained.extend(stored);
        }
        assert!(matches!(&retained[8], StoredBlock::File(_, range) if range.is_empty()));
        assert!(size_of::<StoredBlock>() <= 24);
    }

    #[test]
    fn persisted_blocks_are_compacted_above_an_eighth_of_the_budget() {
        let directory = tempfile::tempdir().unwrap();
        let store = BlockStore::new(directory.path(), 8 * 200);
        for (partition, capacity) in [(0, 99), (1, 0)] {
            let output = Output::of(vec![String::with_capacity(99)]);
            store.cache((RddId(0), partition), MemoryOnly, &output, vec![0]);
            let block = store.cached(RddId(0), partition).unwrap();
            assert_eq!(block.values::<String>().unwrap()[0].capacity(), capacity);
        }
    }
}
