//! A fast check of whether an `mmap`, `munmap`, `mprotect` or `madvise` affects guest memory.
//!
//! Allocators make these calls while they hold their own locks, so nothing here allocates or frees
//! memory under the filter's lock.

use std::cell::UnsafeCell;
use std::mem::replace;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{MOVED_MIN, intersection};

pub(super) const CAPACITY: usize = 64;

#[derive(Debug)]
pub(super) struct Filter {
    /// The largest private anonymous mappings that were made through the C library's `mmap` and
    /// were never in a slot. Only these may move to a memfd, because memory from `malloc` or from a
    /// raw system call can be released without our knowledge.
    movable: [Range<u64>; CAPACITY],
    in_slots: Vec<Range<u64>>,
    moved: Vec<Range<u64>>,
}

struct Global(UnsafeCell<Mutex<Filter>>);

// SAFETY: only `reset` writes to the cell, when there is no other thread.
unsafe impl Sync for Global {}

static FILTER: Global = Global(UnsafeCell::new(Mutex::new(Filter::EMPTY)));

pub(super) fn lock() -> MutexGuard<'static, Filter> {
    // SAFETY: see `Global`.
    let filter = unsafe { &*FILTER.0.get() };
    filter.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reinitializes the filter after `fork`, which may have copied a lock that another thread held.
/// Holding the lock across `fork` instead would invert the order with the allocator's locks.
///
/// # Safety
///
/// The process must have one thread, which does not hold the lock.
pub(super) unsafe fn reset() {
    // SAFETY: the caller upholds this function's contract.
    unsafe { FILTER.0.get().write(Mutex::new(Filter::EMPTY)) };
}

pub(super) fn set_watched_ranges(in_slots: Vec<Range<u64>>, moved: Vec<Range<u64>>) {
    let mut filter = lock();
    let _old = (
        replace(&mut filter.in_slots, in_slots),
        replace(&mut filter.moved, moved),
    );
    drop(filter);
}

fn range_length(range: &Range<u64>) -> u64 {
    range.end.saturating_sub(range.start)
}

fn overlaps(ranges: &[Range<u64>], range: &Range<u64>) -> bool {
    ranges
        .iter()
        .any(|other| !intersection(other, range).is_empty())
}

impl Filter {
    const EMPTY: Self = Self {
        movable: [const { 0..0 }; CAPACITY],
        in_slots: Vec::new(),
        moved: Vec::new(),
    };

    pub(super) fn is_in_slot(&self, range: &Range<u64>) -> bool {
        overlaps(&self.in_slots, range)
    }

    pub(super) fn is_moved(&self, range: &Range<u64>) -> bool {
        overlaps(&self.moved, range)
    }

    pub(super) fn add_movable(&mut self, range: Range<u64>) {
        if range_length(&range) >= MOVED_MIN
            && let Some(smallest) = self
                .movable
                .iter_mut()
                .min_by_key(|known| range_length(known))
            && range_length(smallest) <= range_length(&range)
        {
            *smallest = range;
        }
    }

    /// Stops tracking `range`, and passes its movable parts (at most [`CAPACITY`]) to `taken`.
    pub(super) fn take_movable(&mut self, range: &Range<u64>, mut taken: impl FnMut(Range<u64>)) {
        for index in 0..self.movable.len() {
            let common = intersection(&self.movable[index], range);
            if !common.is_empty() {
                let old = replace(&mut self.movable[index], 0..0);
                self.add_movable(old.start..common.start);
                self.add_movable(common.end..old.end);
                taken(common);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn take_movable_mebibytes(filter: &mut Filter, mebibytes: Range<u64>) -> Vec<(u64, u64)> {
        let mut parts = Vec::new();
        let range = mebibytes.start * MIB..mebibytes.end * MIB;
        filter.take_movable(&range, |part| {
            parts.push((part.start / MIB, part.end / MIB));
        });
        parts.sort_unstable();
        parts
    }

    #[test]
    fn each_part_of_a_movable_mapping_is_taken_only_once() {
        let mut filter = Filter::EMPTY;
        filter.add_movable(MIB..9 * MIB);
        assert_eq!(take_movable_mebibytes(&mut filter, 3..4), [(3, 4)]);
        assert_eq!(take_movable_mebibytes(&mut filter, 0..20), [(1, 3), (4, 9)]);
        assert_eq!(take_movable_mebibytes(&mut filter, 0..20), []);
    }

    #[test]
    fn many_small_mappings_do_not_evict_a_large_one_from_the_filter() {
        let mut filter = Filter::EMPTY;
        filter.add_movable(0..8 * MIB);
        (10..200).for_each(|start| filter.add_movable(start * MIB..(start + 1) * MIB));
        assert_eq!(take_movable_mebibytes(&mut filter, 0..8), [(0, 8)]);
    }
}
