//! A first-fit page allocator that coalesces adjacent free ranges.
#![expect(unsafe_code, reason = "free memory holds the list of free memory")]

use core::ptr::{null_mut, with_exposed_provenance_mut};

/// The page size in bytes.
pub(super) const PAGE: usize = 4096;

/// A linked list of free ranges, sorted by address.
#[derive(Debug)]
pub(super) struct PageAllocator {
    first: *mut FreeRange,
}

/// The list node stored at the start of a free range.
#[derive(Clone, Copy, Debug)]
struct FreeRange {
    next: *mut FreeRange,
    size: usize,
}

impl PageAllocator {
    pub(super) const fn new() -> Self {
        Self { first: null_mut() }
    }

    /// Allocates from the first free range that is large enough, or returns null. `size` must be a
    /// multiple of the page size.
    pub(super) fn allocate(&mut self, size: usize, align: usize) -> *mut u8 {
        let mut previous = null_mut::<FreeRange>();
        let mut at = self.first;
        while !at.is_null() {
            // SAFETY: the list contains only free ranges.
            let range = unsafe { *at };
            let (start, end) = (at.addr(), at.addr() + range.size);
            let taken = start.next_multiple_of(align);
            match taken.checked_add(size) {
                Some(taken_end) if taken_end <= end => {
                    // The space after the allocation and the alignment gap before it stay in the
                    // list.
                    let rest = match end - taken_end {
                        0 => range.next,
                        size => write(taken_end, size, range.next),
                    };
                    let rest = match taken - start {
                        0 => rest,
                        size => write(start, size, rest),
                    };
                    self.link(previous, rest);
                    return with_exposed_provenance_mut(taken);
                }
                _ => {}
            }
            (previous, at) = (at, range.next);
        }
        null_mut()
    }

    /// Returns the total size of all free ranges.
    pub(super) fn free_bytes(&self) -> usize {
        let mut free = 0;
        let mut at = self.first;
        while !at.is_null() {
            // SAFETY: the list contains only free ranges.
            let range = unsafe { *at };
            free += range.size;
            at = range.next;
        }
        free
    }

    /// Adds a range to the free list. The range is either an earlier allocation or memory that is
    /// new to the allocator.
    ///
    /// # Safety
    ///
    /// The range must not be in use any more, and must consist of whole pages.
    pub(super) unsafe fn release(&mut self, start: usize, size: usize) {
        let (mut previous, mut after) = (null_mut::<FreeRange>(), self.first);
        while !after.is_null() && after.addr() < start {
            previous = after;
            // SAFETY: the list contains only free ranges.
            after = unsafe { (*after).next };
        }
        let (mut size, mut next) = (size, after);
        if after.addr() == start + size {
            // SAFETY: the list contains only free ranges.
            let range = unsafe { *after };
            size += range.size;
            next = range.next;
        }
        if !previous.is_null() {
            // SAFETY: the list contains only free ranges.
            let range = unsafe { *previous };
            if previous.addr() + range.size == start {
                write(previous.addr(), range.size + size, next);
                return;
            }
        }
        let range = write(start, size, next);
        self.link(previous, range);
    }

    fn link(&mut self, previous: *mut FreeRange, next: *mut FreeRange) {
        if previous.is_null() {
            self.first = next;
        } else {
            // SAFETY: `previous` is in the list.
            unsafe { (*previous).next = next };
        }
    }
}

/// Writes a list node at the start of a free range.
fn write(start: usize, size: usize, next: *mut FreeRange) -> *mut FreeRange {
    let range = with_exposed_provenance_mut::<FreeRange>(start);
    // SAFETY: callers own the range, which is at least a page long.
    unsafe { range.write(FreeRange { next, size }) };
    range
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;
    use std::alloc::{Layout, alloc, dealloc};
    use std::vec::Vec;

    /// Checks random allocations against a model that records each page's owner.
    #[test]
    fn page_allocations_never_overlap_and_merge_when_freed() {
        const COUNT: usize = 64;
        let layout = Layout::from_size_align(COUNT * PAGE, 16 * PAGE).unwrap();
        // SAFETY: the layout's size is not zero.
        let memory = unsafe { alloc(layout) };
        let start = memory.expose_provenance();
        let mut pages = PageAllocator::new();
        // SAFETY: the memory was allocated for this test.
        unsafe { pages.release(start, COUNT * PAGE) };
        let mut owners = [0_usize; COUNT];
        let mut taken = Vec::new();
        let mut random = 7_usize;
        for number in 1..20_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let choice = random >> 33;
            if choice.is_multiple_of(2) || taken.is_empty() {
                let (count, align) = (choice / 2 % 9 + 1, PAGE << (choice / 32 % 4));
                let block = pages.allocate(count * PAGE, align);
                if block.is_null() {
                    continue;
                }
                assert!(block.addr().is_multiple_of(align));
                let first = (block.addr() - start) / PAGE;
                for owner in &mut owners[first..first + count] {
                    assert_eq!(core::mem::replace(owner, number), 0);
                }
                taken.push((first, count));
            } else {
                let (first, count) = taken.swap_remove(choice / 2 % taken.len());
                owners[first..first + count].fill(0);
                // SAFETY: the range was allocated, and is no longer used.
                unsafe { pages.release(start + first * PAGE, count * PAGE) };
            }
        }
        for (first, count) in taken {
            // SAFETY: the range was allocated, and is no longer used.
            unsafe { pages.release(start + first * PAGE, count * PAGE) };
        }
        assert_eq!(pages.free_bytes(), COUNT * PAGE);
        assert_eq!(
            pages.allocate(COUNT * PAGE, PAGE).addr(),
            start,
            "one piece again"
        );
        // SAFETY: allocated above.
        unsafe { dealloc(memory, layout) };
    }
}
