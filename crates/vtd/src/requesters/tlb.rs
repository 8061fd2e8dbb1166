//! A per-device TLB that the device's threads can read without locking the unit.
//!
//! Each entry is protected by a seqlock. Writers need exclusive access to the unit, so there is
//! only one writer at a time.
//!
//! `tests/loom.rs` compiles this file too, so it takes its atomics and sizes from `super`.

use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::{AccessKind, AtomicU64, TLB_ENTRIES, Translation, fence};

const PAGE_OFFSET_MASK: u64 = 0xfff;
const READ: u64 = 1 << 8;
const WRITE: u64 = 1 << 9;

/// The TLB is direct-mapped by 4 KiB page number.
#[derive(Debug)]
pub(crate) struct Tlb {
    /// The sequence number of the last insertion.
    inserted: AtomicU64,
    /// The value of `inserted` at the last flush. Only entries with a higher sequence number are
    /// valid.
    flushed: AtomicU64,
    entries: Box<[Entry]>,
}

#[derive(Debug, Default)]
#[repr(align(32))]
struct Entry {
    /// The seqlock's sequence number. Each insertion gets a unique number, and 0 marks an entry
    /// that is empty or being updated.
    sequence: AtomicU64,
    page: AtomicU64,
    /// The output page address, with the permissions in bits 9:8 and the log2 page size in bits
    /// 7:0.
    value: AtomicU64,
}

impl Default for Tlb {
    fn default() -> Self {
        Self {
            inserted: AtomicU64::new(0),
            flushed: AtomicU64::new(0),
            entries: (0..TLB_ENTRIES).map(|_| Entry::default()).collect(),
        }
    }
}

impl Tlb {
    /// Looks up `iova`. On a hit, returns the guest-physical address and the number of bytes left
    /// in the page.
    #[inline]
    pub(crate) fn lookup(&self, iova: u64, kind: AccessKind) -> Option<(u64, u64)> {
        let entry = self.entry(iova);
        let sequence = entry.sequence.load(Acquire);
        let (page, value) = (entry.page.load(Relaxed), entry.value.load(Relaxed));
        // Seqlock read: the fence orders the loads above before the second load of the sequence
        // number.
        fence(Acquire);
        let needed = permissions(kind.reads(), kind.writes());
        let is_hit = sequence == entry.sequence.load(Relaxed)
            && sequence > self.flushed.load(Relaxed)
            && page == iova & !PAGE_OFFSET_MASK
            && value & needed == needed;
        is_hit.then(|| {
            let size = 1 << (value & 0x3f);
            (
                value & !PAGE_OFFSET_MASK | iova & PAGE_OFFSET_MASK,
                size - (iova & (size - 1)),
            )
        })
    }

    pub(super) fn insert(&self, iova: u64, translation: &Translation) {
        let value = translation.address & !PAGE_OFFSET_MASK
            | permissions(translation.read, translation.write)
            | u64::from(translation.inside_bits.min(63));
        let entry = self.entry(iova);
        entry.sequence.store(0, Relaxed);
        // The fence ensures that a reader that sees a new field also sees that the sequence number
        // has changed.
        fence(Release);
        entry.page.store(iova & !PAGE_OFFSET_MASK, Relaxed);
        entry.value.store(value, Relaxed);
        entry
            .sequence
            .store(self.inserted.fetch_add(1, Relaxed) + 1, Release);
    }

    /// Invalidates at least the entries in `range`, which must start at a page boundary.
    ///
    /// `Relaxed` stores are sufficient, because the unit calls `InFlight::await_range` afterwards.
    /// Later accesses see the stores. Earlier ones may not, but the invalidation waits for them.
    pub(super) fn invalidate(&self, range: &Range<u64>) {
        if (range.end - range.start) >> 12 >= TLB_ENTRIES {
            return self.flushed.store(self.inserted.load(Relaxed), Relaxed);
        }
        // A guest in strict IOMMU mode invalidates after every request. Remove only the invalidated
        // pages, so that the device's descriptor rings stay cached.
        for iova in range.clone().step_by(1 << 12) {
            self.entry(iova).sequence.store(0, Relaxed);
        }
    }

    #[inline]
    fn entry(&self, iova: u64) -> &Entry {
        &self.entries[usize::try_from((iova >> 12) % TLB_ENTRIES).expect("ten bits")]
    }
}

#[inline]
fn permissions(read: bool, write: bool) -> u64 {
    (u64::from(read) * READ) | (u64::from(write) * WRITE)
}
