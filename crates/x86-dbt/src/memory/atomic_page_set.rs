//! A set of guest-physical pages that all vCPUs of a machine can read without a lock.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashSet;

use super::pages::PAGE;

/// Number of pages that the bitmap covers (64 GiB).
const BITMAP_PAGES: u64 = (64 << 30) / PAGE;
/// Bitmap words per lazily allocated chunk, which covers 128 MiB.
const WORDS_PER_CHUNK: usize = 512;
const CHUNKS: usize = BITMAP_PAGES as usize / 64 / WORDS_PER_CHUNK;

type Chunk = Box<[AtomicU64]>;

/// A set of page numbers whose memory use does not depend on the physical address width.
pub(crate) struct AtomicPageSet {
    chunks: Box<[OnceLock<Chunk>]>,
    /// Pages at or above `BITMAP_PAGES`; `high_page_count` is their number.
    high_pages: Mutex<FxHashSet<u64>>,
    high_page_count: AtomicUsize,
}

impl Default for AtomicPageSet {
    fn default() -> Self {
        Self {
            chunks: (0..CHUNKS).map(|_| OnceLock::new()).collect(),
            high_pages: Mutex::default(),
            high_page_count: AtomicUsize::new(0),
        }
    }
}

impl AtomicPageSet {
    #[inline]
    pub(crate) fn contains(&self, page: u64) -> bool {
        let (word, bit) = bit_position(page);
        match self.chunks.get(word / WORDS_PER_CHUNK) {
            Some(chunk) => chunk.get().is_some_and(|chunk| {
                chunk[word % WORDS_PER_CHUNK].load(Ordering::SeqCst) & bit != 0
            }),
            None => {
                self.high_page_count.load(Ordering::SeqCst) > 0 && self.high_pages().contains(&page)
            }
        }
    }

    pub(crate) fn insert(&self, page: u64) {
        let (word, bit) = bit_position(page);
        let Some(chunk) = self.chunks.get(word / WORDS_PER_CHUNK) else {
            let mut high_pages = self.high_pages();
            high_pages.insert(page);
            return self
                .high_page_count
                .store(high_pages.len(), Ordering::SeqCst);
        };
        let chunk = chunk.get_or_init(|| (0..WORDS_PER_CHUNK).map(|_| AtomicU64::new(0)).collect());
        chunk[word % WORDS_PER_CHUNK].fetch_or(bit, Ordering::SeqCst);
    }

    pub(crate) fn remove(&self, page: u64) {
        let (word, bit) = bit_position(page);
        let Some(chunk) = self.chunks.get(word / WORDS_PER_CHUNK) else {
            let mut high_pages = self.high_pages();
            high_pages.remove(&page);
            return self
                .high_page_count
                .store(high_pages.len(), Ordering::SeqCst);
        };
        if let Some(chunk) = chunk.get() {
            chunk[word % WORDS_PER_CHUNK].fetch_and(!bit, Ordering::SeqCst);
        }
    }

    fn high_pages(&self) -> MutexGuard<'_, FxHashSet<u64>> {
        self.high_pages.lock()
    }
}

/// Returns the word index and the bit mask of `page` in the bitmap.
fn bit_position(page: u64) -> (usize, u64) {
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
        let set = AtomicPageSet::default();
        let pages = [
            0,
            63,
            64,
            BITMAP_PAGES - 1,
            BITMAP_PAGES,
            (1 << 40) - 1,
            u64::MAX / PAGE,
        ];
        for page in pages {
            assert!(!set.contains(page));
            set.insert(page);
            assert!(set.contains(page));
        }
        assert!(!set.contains(1) && !set.contains(BITMAP_PAGES + 1));
        let chunks = set.chunks.iter().filter(|chunk| chunk.get().is_some());
        assert_eq!(chunks.count(), 2);
        for page in pages {
            set.remove(page);
            assert!(!set.contains(page));
        }
    }
}
