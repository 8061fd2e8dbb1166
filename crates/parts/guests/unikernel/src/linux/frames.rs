//! Allocates page frames for programs and their files. Frames are taken from the heap in chunks,
//! and are never returned to the heap.
#![expect(
    unsafe_code,
    reason = "memory that page tables lead to, by its own address"
)]

use alloc::alloc::{Layout, alloc};
use alloc::vec::Vec;
use core::ptr::with_exposed_provenance_mut;

use crate::heap::Pools;
use crate::shared::Shared;

/// The page size in bytes.
pub(super) const PAGE: usize = 4096;

/// A linked list of free frames. Each free frame begins with the address of the next free frame.
struct Frames {
    heap: Option<&'static Pools>,
    /// Free heap memory at startup, in bytes.
    total: usize,
    first: usize,
    count: usize,
    /// Each frame's reference count minus one. Allocated at the first `fork`.
    extra_references: Vec<u16>,
}

static FRAMES: Shared<Frames> = Shared::new(Frames {
    heap: None,
    total: 0,
    first: 0,
    count: 0,
    extra_references: Vec::new(),
});

/// Sets the heap from which pages are allocated.
pub(super) fn init(heap: &'static Pools) {
    FRAMES.with(|frames| {
        frames.heap = Some(heap);
        frames.total = heap.free();
    });
}

/// Allocates a page with arbitrary contents, and returns its address. `None` if there is no memory.
pub(super) fn allocate() -> Option<usize> {
    FRAMES.with(|frames| {
        if frames.first == 0 {
            frames.refill()?;
        }
        let frame = frames.first;
        let next = with_exposed_provenance_mut::<usize>(frame);
        // SAFETY: pages in the list are free, and were written by `push_free`.
        frames.first = unsafe { next.read() };
        frames.count -= 1;
        Some(frame)
    })
}

/// Allocates a page of zeros.
pub(super) fn allocate_zeroed() -> Option<usize> {
    let frame = allocate()?;
    // SAFETY: this function owns the page.
    unsafe { with_exposed_provenance_mut::<u8>(frame).write_bytes(0, PAGE) };
    Some(frame)
}

/// Drops a reference to a frame, and frees it if that was the last.
pub(super) fn release(frame: usize) {
    FRAMES.with(
        |frames| match frames.extra_references.get_mut(frame / PAGE) {
            Some(extra_references @ 1..) => *extra_references -= 1,
            _ => frames.push_free(frame),
        },
    );
}

/// Adds a reference to a frame. Returns `None` if the reference counts cannot be allocated, or if
/// the count would overflow.
pub(super) fn add_reference(frame: usize) -> Option<()> {
    FRAMES.with(|frames| {
        if frames.extra_references.is_empty() {
            frames.extra_references.try_reserve_exact(PAGES).ok()?;
            frames.extra_references.resize(PAGES, 0);
        }
        let extra_references = frames.extra_references.get_mut(frame / PAGE)?;
        *extra_references = extra_references.checked_add(1)?;
        Some(())
    })
}

/// Returns whether a frame has more than one reference.
pub(super) fn is_shared(frame: usize) -> bool {
    FRAMES.with(|frames| {
        frames
            .extra_references
            .get(frame / PAGE)
            .is_some_and(|&extra_references| extra_references > 0)
    })
}

/// Copies a page's contents.
pub(super) fn copy_page(from: usize, to: usize) {
    let from = with_exposed_provenance_mut::<u8>(from);
    // SAFETY: callers own both pages, and they are different.
    unsafe { with_exposed_provenance_mut::<u8>(to).copy_from_nonoverlapping(from, PAGE) };
}

/// Returns the number of bytes that programs can still allocate.
pub(super) fn free_bytes() -> usize {
    FRAMES.with(|frames| {
        let heap = frames.heap.map_or(0, Pools::free);
        frames.count * PAGE + heap.saturating_sub(KERNEL_RESERVE)
    })
}

/// Returns the memory that was free at startup, in bytes. Programs and the kernel share this
/// memory.
pub(super) fn total_bytes() -> usize {
    FRAMES.with(|frames| frames.total)
}

/// Returns whether there are no free frames, and no more can be taken from the heap.
pub(super) fn is_out_of_memory() -> bool {
    FRAMES.with(|frames| frames.first == 0 && frames.refill().is_none())
}

impl Frames {
    fn refill(&mut self) -> Option<()> {
        let free = self.heap?.free();
        let chunk = if free > 64 * CHUNK_SIZE {
            16 * CHUNK_SIZE
        } else {
            CHUNK_SIZE
        };
        if free < KERNEL_RESERVE + chunk {
            return None;
        }
        let layout = Layout::from_size_align(chunk, PAGE).ok()?;
        // SAFETY: the layout consists of at least one page.
        let start = unsafe { alloc(layout) }.expose_provenance();
        if start == 0 {
            return None;
        }
        for frame in (start..start + chunk).step_by(PAGE).rev() {
            self.push_free(frame);
        }
        Some(())
    }

    fn push_free(&mut self, frame: usize) {
        // SAFETY: the page is free.
        unsafe { with_exposed_provenance_mut::<usize>(frame).write(self.first) };
        self.first = frame;
        self.count += 1;
    }
}

/// Minimum size of an allocation from the heap.
const CHUNK_SIZE: usize = 16 * PAGE;
/// The number of pages in the largest supported memory.
const PAGES: usize = (1 << 30) / PAGE;
/// Heap bytes reserved for the kernel, for example for socket buffers.
const KERNEL_RESERVE: usize = 1 << 20;
