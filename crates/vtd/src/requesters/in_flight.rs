//! Tracks the pages of a device's in-flight DMA accesses, so that an invalidation can wait for
//! (drain) exactly the accesses that overlap it.
//!
//! An access claims a slot before it reads the TLB. The unit updates the TLB first, and then flags
//! the slots that overlap. Every write to a slot is a read-modify-write operation, and the unit
//! performs one on each slot. So either the unit sees the access, or the access synchronizes with
//! the unit and sees the updated TLB. Later accesses are not flagged, so a busy device cannot delay
//! a drain forever.
//!
//! `tests/loom.rs` compiles this file too, so it takes its atomics and sizes from `super`.

use std::ops::Range;
use std::sync::PoisonError;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::{AtomicU64, Mutex, MutexGuard, SLOTS};

// A slot is 0 if it is free. Otherwise it has these flags in bits 2:0, the number of pages in bits
// 18:3, and the first page in bits 63:19. That is enough for the 57 bits of the widest tables.
const AWAITED: u64 = 1;
const MEMORY_REPLACED: u64 = 2;
const WRITE: u64 = 4;
const ALL_PAGES: u64 = 0xffff;
const ADDRESS_MASK: u64 = (1 << 57) - 1;

/// The longest access that a slot can describe.
const SLOT_BYTES_MAX: u64 = (ALL_PAGES - 2) << 12;

/// The range of an invalidation that applies to every address.
pub(crate) const EVERYTHING: Range<u64> = 0..u64::MAX;

#[derive(Debug, Default)]
pub(crate) struct InFlight {
    slots: [Slot; SLOTS],
    /// The accesses that found no slot or do not fit into one.
    overflow: Mutex<Vec<Option<Access>>>,
}

/// Aligned to 128 bytes because CPUs prefetch cache lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Slot(AtomicU64);

/// Identifies an access, so that any thread can end it. Numbers from `SLOTS` on are in `overflow`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket(usize);

#[derive(Clone, Debug)]
pub(crate) struct Access {
    pub(crate) range: Range<u64>,
    flags: u64,
}

impl InFlight {
    /// Registers an access, which must not read the TLB earlier. `slot` is the slot to try first.
    #[inline]
    pub(crate) fn begin(&self, slot: usize, iova: u64, length: u64, is_write: bool) -> Ticket {
        let flags = u64::from(is_write) * WRITE;
        if length > SLOT_BYTES_MAX {
            let range = iova..iova.saturating_add(length);
            return self.begin_in_overflow(Access { range, flags });
        }
        // An empty access counts as a page too, so that the word is never 0.
        let pages = (((iova & 0xfff) + length.saturating_sub(1)) >> 12) + 1;
        self.begin_in_slot(slot, iova >> 12 << 19 | pages << 3 | flags)
    }

    /// Registers an access that every invalidation overlaps.
    #[inline]
    pub(crate) fn begin_everywhere(&self, slot: usize) -> Ticket {
        self.begin_in_slot(slot, ALL_PAGES << 3)
    }

    #[inline]
    fn begin_in_slot(&self, slot: usize, word: u64) -> Ticket {
        let slot = slot % SLOTS;
        if self.claim(slot, word) {
            return Ticket(slot);
        }
        self.begin_after(slot, word)
    }

    #[inline]
    fn claim(&self, slot: usize, word: u64) -> bool {
        let slot = &self.slots[slot].0;
        slot.compare_exchange(0, word, Acquire, Relaxed).is_ok()
    }

    /// Searches backwards, because threads take their first choices in ascending order.
    #[cold]
    fn begin_after(&self, taken: usize, word: u64) -> Ticket {
        let mut others = (1..SLOTS).rev().map(|step| (taken + step) % SLOTS);
        match others.find(|&slot| self.claim(slot, word)) {
            Some(slot) => Ticket(slot),
            None => self.begin_in_overflow(Access::decode(word)),
        }
    }

    #[cold]
    fn begin_in_overflow(&self, access: Access) -> Ticket {
        Ticket(SLOTS + insert(&mut self.overflow(), access))
    }

    /// Ends an access. Returns it if the unit has flagged it, in which case the caller must resume
    /// the invalidation queue.
    #[inline]
    #[must_use]
    pub(crate) fn end(&self, ticket: Ticket) -> Option<Access> {
        let Some(slot) = self.slots.get(ticket.0) else {
            return self.end_in_overflow(ticket);
        };
        let word = slot.0.swap(0, Release);
        (word & (AWAITED | MEMORY_REPLACED) != 0).then(|| Access::decode(word))
    }

    #[cold]
    fn end_in_overflow(&self, ticket: Ticket) -> Option<Access> {
        let access = self.overflow()[ticket.0 - SLOTS].take();
        access.filter(|access| access.flags & (AWAITED | MEMORY_REPLACED) != 0)
    }

    /// Starts to wait for the accesses that overlap `range`. The TLB must have been updated.
    pub(super) fn await_range(&self, range: &Range<u64>) {
        self.flag(AWAITED, |access| access.overlaps(range));
    }

    /// Flags the writes in flight, which mark the dirty bitmaps of a replaced memory map.
    pub(super) fn flag_writes(&self) {
        self.flag(MEMORY_REPLACED, |access| access.flags & WRITE != 0);
    }

    fn flag(&self, flag: u64, applies: impl Fn(&Access) -> bool) {
        for Slot(slot) in &self.slots {
            // A load would not do: this write is what later accesses synchronize with.
            let word = slot.fetch_or(0, Release);
            if word != 0 && applies(&Access::decode(word)) {
                // The exchange fails only if the access has ended.
                let _ = slot.compare_exchange(word, word | flag, Relaxed, Relaxed);
            }
        }
        for access in self.overflow().iter_mut().flatten() {
            if applies(access) {
                access.flags |= flag;
            }
        }
    }

    /// Returns whether all awaited accesses have ended. If so, they happen before the return.
    pub(super) fn is_drained(&self) -> bool {
        let is_awaited = |access: &Access| access.flags & AWAITED != 0;
        let mut words = self.slots.iter().map(|slot| slot.0.load(Acquire));
        words.all(|word| word & AWAITED == 0) && !self.overflow().iter().flatten().any(is_awaited)
    }

    fn overflow(&self) -> MutexGuard<'_, Vec<Option<Access>>> {
        self.overflow.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Access {
    #[cold]
    fn decode(word: u64) -> Self {
        // Sign extension restores the upper half of a first stage's canonical addresses.
        let start = (word.cast_signed() >> 19 << 12).cast_unsigned();
        let range = match word >> 3 & ALL_PAGES {
            ALL_PAGES => EVERYTHING,
            pages => start..start.saturating_add(pages << 12),
        };
        let flags = word & (AWAITED | MEMORY_REPLACED | WRITE);
        Self { range, flags }
    }

    /// Returns whether this is a write during which the memory map was replaced.
    pub(crate) fn has_marked_old_memory(&self) -> bool {
        self.flags & MEMORY_REPLACED != 0
    }

    fn overlaps(&self, range: &Range<u64>) -> bool {
        let truncate = |range: &Range<u64>| {
            let start = range.start & ADDRESS_MASK;
            start..start.saturating_add(range.end - range.start)
        };
        overlap(&truncate(&self.range), &truncate(range))
    }
}

pub(super) fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

/// Puts `value` into the first free place of `table`, and returns its index.
pub(super) fn insert<T>(table: &mut Vec<Option<T>>, value: T) -> usize {
    let index = table.iter().position(Option::is_none).unwrap_or_else(|| {
        table.push(None);
        table.len() - 1
    });
    table[index] = Some(value);
    index
}
