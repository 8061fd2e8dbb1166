//! A buddy allocator: blocks have sizes that are powers of two, and two free neighbours are merged.
#![expect(unsafe_code, reason = "free memory holds the lists of free memory")]

use core::alloc::{GlobalAlloc, Layout};
use core::cell::UnsafeCell;
use core::ptr::{null_mut, with_exposed_provenance_mut};

use super::{free_memory, reallocate};
use crate::preempt::PreemptGuard;

/// A buddy allocator whose block sizes are the powers of two from 32 bytes up. Freed blocks are
/// merged immediately, which makes room for large allocations. Each call takes at most a few steps
/// per block size.
#[derive(Debug)]
pub struct Buddy(UnsafeCell<Blocks>);

// SAFETY: there is one CPU, and no other thread runs while a `PreemptGuard` is held.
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
    /// The heads of the free lists, indexed by order (log2 of the block size).
    free: [*mut FreeBlock; ORDERS],
    /// The start address of the heap, or 0 before initialization.
    start: usize,
    /// A bitmap with one bit per buddy pair, set if exactly one of the two is free.
    pair_bitmap: *mut u8,
    /// The offset of each order's bits in the bitmap.
    bitmap_offsets: [usize; ORDERS],
}

/// The list node stored at the start of a free block.
#[derive(Clone, Copy, Debug)]
struct FreeBlock {
    next: *mut FreeBlock,
    previous: *mut FreeBlock,
}

impl Blocks {
    const fn new() -> Self {
        Self {
            free: [null_mut(); ORDERS],
            start: 0,
            pair_bitmap: null_mut(),
            bitmap_offsets: [0; ORDERS],
        }
    }

    /// Initializes the heap. The buddy bitmap takes 1/256 of the memory.
    ///
    /// # Safety
    ///
    /// No other code may use the memory, and the function may be called only once.
    unsafe fn init(&mut self, start: usize, length: usize) {
        let end = start + length;
        self.start = start;
        let mut bits = 0;
        for (order, offset) in self.bitmap_offsets.iter_mut().enumerate().skip(MIN_ORDER) {
            *offset = bits;
            bits += (end >> (order + 1)) - (start >> (order + 1)) + 1;
        }
        let used = bits.div_ceil(8).next_multiple_of(1 << MIN_ORDER);
        if used >= length {
            return;
        }
        self.pair_bitmap = with_exposed_provenance_mut(start);
        // SAFETY: the caller owns the memory.
        unsafe { self.pair_bitmap.write_bytes(0, used) };
        let mut at = start + used;
        // Split the memory into the largest possible naturally aligned blocks, and free each one.
        while at + (1 << MIN_ORDER) <= end {
            let order = (at.trailing_zeros() as usize).min((end - at).ilog2() as usize);
            self.release(at, order.min(ORDERS - 1));
            at += 1 << order.min(ORDERS - 1);
        }
    }

    fn allocate(&mut self, order: usize) -> *mut u8 {
        let Some(mut larger) = (order..ORDERS).find(|&order| !self.free[order].is_null()) else {
            return null_mut();
        };
        let block = self.free[larger];
        self.unlink(block, larger);
        self.toggle_pair(block.addr(), larger);
        // Split the block down to the requested order, and free the upper half each time.
        while larger > order {
            larger -= 1;
            let half = block.wrapping_byte_add(1 << larger);
            self.toggle_pair(half.addr(), larger);
            self.link(half, larger);
        }
        block.cast()
    }

    fn release(&mut self, mut at: usize, mut order: usize) {
        // Merge with the buddy while it is free. Their addresses differ only in bit `order`.
        while !self.toggle_pair(at, order) && order + 1 < ORDERS {
            self.unlink(with_exposed_provenance_mut(at ^ 1 << order), order);
            at &= !(1 << order);
            order += 1;
        }
        self.link(with_exposed_provenance_mut(at), order);
    }

    /// Toggles a buddy pair's bit. Returns whether exactly one of the two is now free.
    fn toggle_pair(&mut self, at: usize, order: usize) -> bool {
        let bit = self.bitmap_offsets[order] + (at >> (order + 1)) - (self.start >> (order + 1));
        // SAFETY: the bitmap has a bit for every buddy pair in the heap, so the byte is in bounds.
        let byte = unsafe { &mut *self.pair_bitmap.wrapping_add(bit / 8) };
        *byte ^= 1 << (bit % 8);
        *byte & 1 << (bit % 8) != 0
    }

    fn link(&mut self, block: *mut FreeBlock, order: usize) {
        let next = self.free[order];
        let previous = null_mut();
        // SAFETY: callers own the block, which is large enough.
        unsafe { block.write(FreeBlock { next, previous }) };
        if !next.is_null() {
            // SAFETY: the lists contain only free blocks.
            unsafe { (*next).previous = block };
        }
        self.free[order] = block;
    }

    fn unlink(&mut self, block: *mut FreeBlock, order: usize) {
        // SAFETY: the block is in a free list.
        let FreeBlock { next, previous } = unsafe { *block };
        if previous.is_null() {
            self.free[order] = next;
        } else {
            // SAFETY: the lists contain only free blocks.
            unsafe { (*previous).next = next };
        }
        if !next.is_null() {
            // SAFETY: the lists contain only free blocks.
            unsafe { (*next).previous = previous };
        }
    }
}

/// Returns log2 of the block size for `layout`.
fn order(layout: Layout) -> usize {
    let size = layout.size().max(layout.align()).max(1 << MIN_ORDER);
    (size - 1).ilog2() as usize + 1
}

// SAFETY: blocks are disjoint, and aligned to their size; each is either in a list or allocated.
unsafe impl GlobalAlloc for Buddy {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let _guard = PreemptGuard::new();
        // SAFETY: `PreemptGuard` disables preemption, and no reference outlives this call.
        let blocks = unsafe { &mut *self.0.get() };
        if blocks.start == 0 {
            let (start, length) = free_memory();
            // SAFETY: no other code gets this memory.
            unsafe { blocks.init(start.as_ptr().expose_provenance(), length) };
        }
        match order(layout) {
            order @ ..ORDERS => blocks.allocate(order),
            _ => null_mut(),
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let _guard = PreemptGuard::new();
        // SAFETY: `PreemptGuard` disables preemption, and no reference outlives this call.
        let blocks = unsafe { &mut *self.0.get() };
        blocks.release(block.expose_provenance(), order(layout));
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size is valid with the old alignment.
        let new_layout = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        if order(new_layout) == order(layout) {
            return block;
        }
        // SAFETY: the caller owns the block, and `new_layout` is valid as above.
        unsafe { reallocate(self, block, layout, new_layout) }
    }
}

/// The order of the smallest block, which must be able to hold two pointers.
const MIN_ORDER: usize = 5;
/// An exclusive upper bound on block orders. A block of this order would exceed any guest's memory.
const ORDERS: usize = 31;

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;
    use std::alloc::{alloc, dealloc};
    use std::vec::Vec;

    /// Checks random allocations against a model that records each block's owner.
    #[test]
    fn buddy_blocks_are_aligned_never_overlap_and_merge_when_freed() {
        const UNIT: usize = 1 << MIN_ORDER;
        const COUNT: usize = 4096;
        let layout = Layout::from_size_align(COUNT * UNIT, COUNT * UNIT).unwrap();
        // SAFETY: the layout's size is not zero.
        let memory = unsafe { alloc(layout) };
        // Use a heap whose start and end are not aligned to large blocks.
        let (start, length) = (memory.expose_provenance() + 3 * UNIT, (COUNT - 8) * UNIT);
        let mut blocks = Blocks::new();
        // SAFETY: the memory was allocated for this test.
        unsafe { blocks.init(start, length) };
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
        let initial = count_free(&blocks);
        let mut owners = [0_usize; COUNT];
        let mut taken = Vec::new();
        let mut random = 5_usize;
        for number in 1..50_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let choice = random >> 33;
            if choice.is_multiple_of(2) || taken.is_empty() {
                let order = MIN_ORDER + (choice / 2 % 256).trailing_zeros().min(7) as usize;
                let block = blocks.allocate(order);
                if block.is_null() {
                    continue;
                }
                assert!(block.addr().is_multiple_of(1 << order));
                assert!(block.addr() >= start && block.addr() + (1 << order) <= start + length);
                let first = (block.addr() - memory.addr()) / UNIT;
                for owner in &mut owners[first..first + (1 << order) / UNIT] {
                    assert_eq!(core::mem::replace(owner, number), 0);
                }
                taken.push((first, order));
            } else {
                let (first, order) = taken.swap_remove(choice / 2 % taken.len());
                owners[first..first + (1 << order) / UNIT].fill(0);
                blocks.release(memory.addr() + first * UNIT, order);
            }
        }
        for (first, order) in taken {
            blocks.release(memory.addr() + first * UNIT, order);
        }
        assert_eq!(count_free(&blocks), initial, "as large as at first");
        // SAFETY: allocated above.
        unsafe { dealloc(memory, layout) };
    }
}
