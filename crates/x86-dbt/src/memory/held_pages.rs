//! A set of guest-physical pages that all processors of a machine read without a lock.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use rustc_hash::FxHashSet;

use super::pages::PAGE;

/// Pages below 64 GiB have a bit each.
const DENSE: u64 = (64 << 30) / PAGE;
/// Words of bits that are allocated together: those of 128 MiB.
const WORDS: usize = 512;
const CHUNKS: usize = DENSE as usize / 64 / WORDS;

type Chunk = Box<[AtomicU64]>;

/// Page numbers. The size of the set depends on the pages in it, and not on the width of a physical
/// address.
pub(crate) struct HeldPages {
    chunks: Box<[OnceLock<Chunk>]>,
    /// Pages at or above `DENSE`; `other_count` is their number.
    others: Mutex<FxHashSet<u64>>,
    other_count: AtomicUsize,
}

impl Default for HeldPages {
    fn default() -> Self {
        Self {
            chunks: (0..CHUNKS).map(|_| OnceLock::new()).collect(),
            others: Mutex::default(),
            other_count: AtomicUsize::new(0),
        }
    }
}

impl HeldPages {
    #[inline]
    pub(crate) fn contains(&self, page: u64) -> bool {
        let (word, bit) = place(page);
        match self.chunks.get(word / WORDS) {
            Some(chunk) => chunk
                .get()
                .is_some_and(|chunk| chunk[word % WORDS].load(Ordering::SeqCst) & bit != 0),
            None => self.other_count.load(Ordering::SeqCst) > 0 && self.others().contains(&page),
        }
    }

    pub(crate) fn insert(&self, page: u64) {
        let (word, bit) = place(page);
        let Some(chunk) = self.chunks.get(word / WORDS) else {
            let mut others = self.others();
            others.insert(page);
            return self.other_count.store(others.len(), Ordering::SeqCst);
        };
        let chunk = chunk.get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect());
        chunk[word % WORDS].fetch_or(bit, Ordering::SeqCst);
    }

    pub(crate) fn remove(&self, page: u64) {
        let (word, bit) = place(page);
        let Some(chunk) = self.chunks.get(word / WORDS) else {
            let mut others = self.others();
            others.remove(&page);
            return self.other_count.store(others.len(), Ordering::SeqCst);
        };
        if let Some(chunk) = chunk.get() {
            chunk[word % WORDS].fetch_and(!bit, Ordering::SeqCst);
        }
    }

    fn others(&self) -> MutexGuard<'_, FxHashSet<u64>> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The word and the bit of a page.
fn place(page: u64) -> (usize, u64) {
    (
        usize::try_from(page / 64).unwrap_or(usize::MAX),
        1 << (page % 64),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparse_pages_use_little_memory() {
        let set = HeldPages::default();
        let pages = [0, 63, 64, DENSE - 1, DENSE, (1 << 40) - 1, u64::MAX / PAGE];
        for page in pages {
            assert!(!set.contains(page));
            set.insert(page);
            assert!(set.contains(page));
        }
        assert!(!set.contains(1) && !set.contains(DENSE + 1));
        let chunks = set.chunks.iter().filter(|chunk| chunk.get().is_some());
        assert_eq!(chunks.count(), 2);
        for page in pages {
            set.remove(page);
            assert!(!set.contains(page));
        }
    }
}
