//! A buddy allocator: blocks have sizes that are powers of two, and two free neighbours are merged.
#![expect(unsafe_code, reason = "free memory holds the lists of free memory")]

use core::alloc::{GlobalAlloc, Layout};
use core::cell::UnsafeCell;
use core::ptr::{null_mut, with_exposed_provenance_mut};

use super::{free_memory, moved};
use crate::held::Held;

/// Allocates blocks of 32 bytes, 64 and so on, up to any size. Freed blocks are merged immediately,
/// so that small blocks leave space for large ones, and the time of a call is limited by the number
/// of sizes.
#[derive(Debug)]
pub struct Buddy(UnsafeCell<Blocks>);

// SAFETY: there is one processor, and no other thread runs while one is `Held`.
unsafe impl Sync for Buddy {}

impl Buddy {
    /// Creates an allocator that uses all free memory.
    #[must_use]
    pub const fn new() -> Self {
        Self(UnsafeCell::new(Blocks::new()))
    }
}

impl Default for Buddy {
    fn default() -> Self {
        Self::new()
    }
}

#[derive(Debug)]
struct Blocks {
    /// The first free block, by the logarithm of the size.
    free: [*mut Free; ORDERS],
    /// Start of the memory; 0 before it is known.
    start: usize,
    /// For each pair of neighbours whether exactly one of them is free, from the smallest size on.
    pairs: *mut u8,
    /// The index of the first bit, by size.
    first_bits: [usize; ORDERS],
}

/// The beginning of a free block.
#[derive(Clone, Copy, Debug)]
struct Free {
    next: *mut Free,
    before: *mut Free,
}

impl Blocks {
    const fn new() -> Self {
        Self {
            free: [null_mut(); ORDERS],
            start: 0,
            pairs: null_mut(),
            first_bits: [0; ORDERS],
        }
    }

    /// Sets the memory to allocate from; a 256th part of it is used for the pairs.
    ///
    /// # Safety
    ///
    /// No other code may use the memory, and the function may be called only once.
    unsafe fn start(&mut self, start: usize, length: usize) {
        let end = start + length;
        self.start = start;
        let mut bits = 0;
        for order in SMALLEST..ORDERS {
            self.first_bits[order] = bits;
            bits += (end >> (order + 1)) - (start >> (order + 1)) + 1;
        }
        let used = bits.div_ceil(8).next_multiple_of(1 << SMALLEST);
        if used >= length {
            return;
        }
        self.pairs = with_exposed_provenance_mut(start);
        // SAFETY: the caller owns the memory.
        unsafe { self.pairs.write_bytes(0, used) };
        let mut at = start + used;
        // Splits the memory into the largest blocks that are aligned to their size.
        while at + (1 << SMALLEST) <= end {
            let order = (at.trailing_zeros() as usize).min((end - at).ilog2() as usize);
            self.give(at, order.min(ORDERS - 1));
            at += 1 << order.min(ORDERS - 1);
        }
    }

    fn take(&mut self, order: usize) -> *mut u8 {
        let Some(mut larger) = (order..ORDERS).find(|&order| !self.free[order].is_null()) else {
            return null_mut();
        };
        let block = self.free[larger];
        self.unlink(block, larger);
        self.change_pair(block.addr(), larger);
        while larger > order {
            larger -= 1;
            let half = block.wrapping_byte_add(1 << larger);
            self.change_pair(half.addr(), larger);
            self.link(half, larger);
        }
        block.cast()
    }

    fn give(&mut self, mut at: usize, mut order: usize) {
        // If the neighbour is free, too, both are merged to a larger block.
        while !self.change_pair(at, order) && order + 1 < ORDERS {
            self.unlink(with_exposed_provenance_mut(at ^ 1 << order), order);
            at &= !(1 << order);
            order += 1;
        }
        self.link(with_exposed_provenance_mut(at), order);
    }

    /// Records that one of two neighbours was freed or allocated; returns whether exactly one of
    /// them is free now.
    fn change_pair(&mut self, at: usize, order: usize) -> bool {
        let bit = self.first_bits[order] + (at >> (order + 1)) - (self.start >> (order + 1));
        // SAFETY: there is a bit for each pair in memory.
        let byte = unsafe { &mut *self.pairs.wrapping_add(bit / 8) };
        *byte ^= 1 << (bit % 8);
        *byte & 1 << (bit % 8) != 0
    }

    fn link(&mut self, block: *mut Free, order: usize) {
        let next = self.free[order];
        let before = null_mut();
        // SAFETY: callers own the block, which is large enough.
        unsafe { block.write(Free { next, before }) };
        if !next.is_null() {
            // SAFETY: the lists contain only free blocks.
            unsafe { (*next).before = block };
        }
        self.free[order] = block;
    }

    fn unlink(&mut self, block: *mut Free, order: usize) {
        // SAFETY: the block is in a free list.
        let Free { next, before } = unsafe { *block };
        if before.is_null() {
            self.free[order] = next;
        } else {
            // SAFETY: the lists contain only free blocks.
            unsafe { (*before).next = next };
        }
        if !next.is_null() {
            // SAFETY: the lists contain only free blocks.
            unsafe { (*next).before = before };
        }
    }
}

/// The logarithm of the block size for `layout`.
fn order(layout: Layout) -> usize {
    let size = layout.size().max(layout.align()).max(1 << SMALLEST);
    (size - 1).ilog2() as usize + 1
}

// SAFETY: blocks are disjoint, and aligned to their size; each is either in a list or allocated.
unsafe impl GlobalAlloc for Buddy {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let _held = Held::new();
        // SAFETY: `Held` disables preemption, and no reference outlives this call.
        let blocks = unsafe { &mut *self.0.get() };
        if blocks.start == 0 {
            let (start, length) = free_memory();
            // SAFETY: no other code gets this memory.
            unsafe { blocks.start(start.as_ptr().expose_provenance(), length) };
        }
        match order(layout) {
            order @ ..ORDERS => blocks.take(order),
            _ => null_mut(),
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let _held = Held::new();
        // SAFETY: `Held` disables preemption, and no reference outlives this call.
        let blocks = unsafe { &mut *self.0.get() };
        blocks.give(block.expose_provenance(), order(layout));
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size is valid with the old alignment.
        let wanted = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        if order(wanted) == order(layout) {
            return block;
        }
        // SAFETY: the caller owns the block, and `wanted` is valid as above.
        unsafe { moved(self, block, layout, wanted) }
    }
}

/// The logarithm of the smallest size, which holds two pointers.
const SMALLEST: usize = 5;
/// Blocks are smaller than this power of two, which exceeds all memory that a guest can have.
const ORDERS: usize = 31;

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;
    use std::alloc::{alloc, dealloc};
    use std::vec::Vec;

    /// Compared with a list that has an owner for each of the smallest blocks.
    #[test]
    fn blocks_are_disjoint_aligned_and_coalesce() {
        const UNIT: usize = 1 << SMALLEST;
        const COUNT: usize = 4096;
        let layout = Layout::from_size_align(COUNT * UNIT, COUNT * UNIT).unwrap();
        // SAFETY: the layout's size is not zero.
        let memory = unsafe { alloc(layout) };
        // The heap need not begin or end at a large block.
        let (start, length) = (memory.expose_provenance() + 3 * UNIT, (COUNT - 8) * UNIT);
        let mut blocks = Blocks::new();
        // SAFETY: the memory was allocated for this test.
        unsafe { blocks.start(start, length) };
        let count_free = |blocks: &Blocks| {
            let mut counts = [0_usize; ORDERS];
            for (count, &first) in counts.iter_mut().zip(&blocks.free) {
                let mut at = first;
                while !at.is_null() {
                    *count += 1;
                    // SAFETY: the lists contain only free blocks.
                    at = unsafe { (*at).next };
                }
            }
            counts
        };
        let at_first = count_free(&blocks);
        let mut owners = [0_usize; COUNT];
        let mut taken = Vec::new();
        let mut random = 5_usize;
        for number in 1..50_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let choice = random >> 33;
            if choice.is_multiple_of(2) || taken.is_empty() {
                let order = SMALLEST + (choice / 2 % 256).trailing_zeros().min(7) as usize;
                let place = blocks.take(order);
                if place.is_null() {
                    continue;
                }
                assert!(place.addr().is_multiple_of(1 << order));
                assert!(place.addr() >= start && place.addr() + (1 << order) <= start + length);
                let first = (place.addr() - memory.addr()) / UNIT;
                for owner in &mut owners[first..first + (1 << order) / UNIT] {
                    assert_eq!(core::mem::replace(owner, number), 0);
                }
                taken.push((first, order));
            } else {
                let (first, order) = taken.swap_remove(choice / 2 % taken.len());
                owners[first..first + (1 << order) / UNIT].fill(0);
                blocks.give(memory.addr() + first * UNIT, order);
            }
        }
        for (first, order) in taken {
            blocks.give(memory.addr() + first * UNIT, order);
        }
        assert_eq!(count_free(&blocks), at_first, "as large as at first");
        // SAFETY: allocated above.
        unsafe { dealloc(memory, layout) };
    }
}
