//! Ranges of whole pages, which are merged when they are free.
#![expect(unsafe_code, reason = "free memory holds the list of free memory")]

use core::ptr::{null_mut, with_exposed_provenance_mut};

/// Bytes of a page.
pub(super) const PAGE: usize = 4096;

/// Free ranges by address.
#[derive(Debug)]
pub(super) struct Pages {
    first: *mut Piece,
}

/// The beginning of a free range.
#[derive(Clone, Copy, Debug)]
struct Piece {
    next: *mut Piece,
    size: usize,
}

impl Pages {
    pub(super) const fn new() -> Self {
        Self { first: null_mut() }
    }

    /// Takes the first range that is large enough; null if there is none. `size` is a multiple of
    /// the page size.
    pub(super) fn take(&mut self, size: usize, align: usize) -> *mut u8 {
        let mut before = null_mut::<Piece>();
        let mut at = self.first;
        while !at.is_null() {
            // SAFETY: the list contains only free ranges.
            let piece = unsafe { *at };
            let (start, end) = (at.addr(), at.addr() + piece.size);
            let taken = start.next_multiple_of(align);
            match taken.checked_add(size) {
                Some(taken_end) if taken_end <= end => {
                    let rest = match end - taken_end {
                        0 => piece.next,
                        size => write(taken_end, size, piece.next),
                    };
                    let rest = match taken - start {
                        0 => rest,
                        size => write(start, size, rest),
                    };
                    self.link(before, rest);
                    return with_exposed_provenance_mut(taken);
                }
                _ => {}
            }
            (before, at) = (at, piece.next);
        }
        null_mut()
    }

    /// The total size of all free ranges.
    pub(super) fn free(&self) -> usize {
        let mut free = 0;
        let mut at = self.first;
        while !at.is_null() {
            // SAFETY: the list contains only free ranges.
            let piece = unsafe { *at };
            free += piece.size;
            at = piece.next;
        }
        free
    }

    /// Frees a range, or adds a new one.
    ///
    /// # Safety
    ///
    /// The range must not be in use any more, and must consist of whole pages.
    pub(super) unsafe fn give(&mut self, start: usize, size: usize) {
        let (mut before, mut after) = (null_mut::<Piece>(), self.first);
        while !after.is_null() && after.addr() < start {
            before = after;
            // SAFETY: the list contains only free ranges.
            after = unsafe { (*after).next };
        }
        let (mut size, mut next) = (size, after);
        if after.addr() == start + size {
            // SAFETY: the list contains only free ranges.
            let piece = unsafe { *after };
            size += piece.size;
            next = piece.next;
        }
        if !before.is_null() {
            // SAFETY: the list contains only free ranges.
            let piece = unsafe { *before };
            if before.addr() + piece.size == start {
                write(before.addr(), piece.size + size, next);
                return;
            }
        }
        let piece = write(start, size, next);
        self.link(before, piece);
    }

    fn link(&mut self, before: *mut Piece, next: *mut Piece) {
        if before.is_null() {
            self.first = next;
        } else {
            // SAFETY: `before` is in the list.
            unsafe { (*before).next = next };
        }
    }
}

/// Writes the beginning of a free range.
fn write(start: usize, size: usize, next: *mut Piece) -> *mut Piece {
    let piece = with_exposed_provenance_mut::<Piece>(start);
    // SAFETY: callers own the range, which is at least a page long.
    unsafe { piece.write(Piece { next, size }) };
    piece
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;
    use std::alloc::{Layout, alloc, dealloc};
    use std::vec::Vec;

    /// Compared with a list that has an owner for each page.
    #[test]
    fn allocations_are_disjoint_and_coalesce() {
        const COUNT: usize = 64;
        let layout = Layout::from_size_align(COUNT * PAGE, 16 * PAGE).unwrap();
        // SAFETY: the layout's size is not zero.
        let memory = unsafe { alloc(layout) };
        let start = memory.expose_provenance();
        let mut pages = Pages::new();
        // SAFETY: the memory was allocated for this test.
        unsafe { pages.give(start, COUNT * PAGE) };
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
                let place = pages.take(count * PAGE, align);
                if place.is_null() {
                    continue;
                }
                assert!(place.addr().is_multiple_of(align));
                let first = (place.addr() - start) / PAGE;
                for owner in &mut owners[first..first + count] {
                    assert_eq!(core::mem::replace(owner, number), 0);
                }
                taken.push((first, count));
            } else {
                let (first, count) = taken.swap_remove(choice / 2 % taken.len());
                owners[first..first + count].fill(0);
                // SAFETY: the range was allocated, and is no longer used.
                unsafe { pages.give(start + first * PAGE, count * PAGE) };
            }
        }
        for (first, count) in taken {
            // SAFETY: the range was allocated, and is no longer used.
            unsafe { pages.give(start + first * PAGE, count * PAGE) };
        }
        assert_eq!(pages.free(), COUNT * PAGE);
        assert_eq!(
            pages.take(COUNT * PAGE, PAGE).addr(),
            start,
            "one piece again"
        );
        // SAFETY: allocated above.
        unsafe { dealloc(memory, layout) };
    }
}
