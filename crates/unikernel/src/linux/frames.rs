//! Pages of memory for programs and their files. They are allocated from the heap in larger chunks,
//! and never returned to it.
#![expect(
    unsafe_code,
    reason = "memory that page tables lead to, by its own address"
)]

use alloc::alloc::{Layout, alloc};
use alloc::vec::Vec;
use core::ptr::with_exposed_provenance_mut;

use crate::heap::Pools;
use crate::shared::Shared;

/// Bytes of a page.
pub(super) const PAGE: usize = 4096;

/// Free pages, each of which begins with the address of the next.
struct Frames {
    heap: Option<&'static Pools>,
    /// The initial number of bytes.
    total: usize,
    first: usize,
    count: usize,
    /// The number of additional owners of each page. Empty until there is a second process.
    others: Vec<u16>,
}

static FRAMES: Shared<Frames> = Shared::new(Frames {
    heap: None,
    total: 0,
    first: 0,
    count: 0,
    others: Vec::new(),
});

/// Sets the heap from which pages are allocated.
pub(super) fn take_from(heap: &'static Pools) {
    FRAMES.with(|frames| {
        frames.heap = Some(heap);
        frames.total = heap.free();
    });
}

/// Allocates a page with arbitrary contents, and returns its address. `None` if there is no memory.
pub(super) fn take() -> Option<usize> {
    FRAMES.with(|frames| {
        if frames.first == 0 {
            frames.refill()?;
        }
        let frame = frames.first;
        let next = with_exposed_provenance_mut::<usize>(frame);
        // SAFETY: pages in the list are free, and were written by `put`.
        frames.first = unsafe { next.read() };
        frames.count -= 1;
        Some(frame)
    })
}

/// Allocates a page of zeros.
pub(super) fn take_zeroed() -> Option<usize> {
    let frame = take()?;
    // SAFETY: this function owns the page.
    unsafe { with_exposed_provenance_mut::<u8>(frame).write_bytes(0, PAGE) };
    Some(frame)
}

/// Releases a page for one of its owners, which must not use it any more.
pub(super) fn give(frame: usize) {
    FRAMES.with(|frames| match frames.others.get_mut(frame / PAGE) {
        Some(others @ 1..) => *others -= 1,
        _ => frames.put(frame),
    });
}

/// Adds an owner to a page. `None` if there is no memory for the counters, or if the page has too
/// many owners.
pub(super) fn share(frame: usize) -> Option<()> {
    FRAMES.with(|frames| {
        if frames.others.is_empty() {
            frames.others.try_reserve_exact(PAGES).ok()?;
            frames.others.resize(PAGES, 0);
        }
        let others = frames.others.get_mut(frame / PAGE)?;
        *others = others.checked_add(1)?;
        Some(())
    })
}

/// Whether a page has several owners.
pub(super) fn is_shared(frame: usize) -> bool {
    FRAMES.with(|frames| {
        frames
            .others
            .get(frame / PAGE)
            .is_some_and(|&others| others > 0)
    })
}

/// Copies a page's contents.
pub(super) fn copy(from: usize, to: usize) {
    let from = with_exposed_provenance_mut::<u8>(from);
    // SAFETY: callers own both pages, and they are different.
    unsafe { with_exposed_provenance_mut::<u8>(to).copy_from_nonoverlapping(from, PAGE) };
}

/// Number of bytes that programs can still allocate.
pub(super) fn free() -> usize {
    FRAMES.with(|frames| {
        let heap = frames.heap.map_or(0, Pools::free);
        frames.count * PAGE + heap.saturating_sub(RESERVE)
    })
}

/// The initial number of bytes for programs and for the kernel's own use.
pub(super) fn total() -> usize {
    FRAMES.with(|frames| frames.total)
}

/// Whether no page is left.
pub(super) fn are_used_up() -> bool {
    FRAMES.with(|frames| frames.first == 0 && frames.refill().is_none())
}

impl Frames {
    fn refill(&mut self) -> Option<()> {
        let free = self.heap?.free();
        let piece = if free > 64 * PIECE { 16 * PIECE } else { PIECE };
        if free < RESERVE + piece {
            return None;
        }
        let layout = Layout::from_size_align(piece, PAGE).ok()?;
        // SAFETY: the layout consists of at least one page.
        let start = unsafe { alloc(layout) }.expose_provenance();
        if start == 0 {
            return None;
        }
        for frame in (start..start + piece).step_by(PAGE).rev() {
            self.put(frame);
        }
        Some(())
    }

    fn put(&mut self, frame: usize) {
        // SAFETY: the page is free.
        unsafe { with_exposed_provenance_mut::<usize>(frame).write(self.first) };
        self.first = frame;
        self.count += 1;
    }
}

/// Minimum size of an allocation from the heap.
const PIECE: usize = 16 * PAGE;
/// The number of pages in the largest supported memory.
const PAGES: usize = (1 << 30) / PAGE;
/// The size that stays in the heap for the kernel's own use, such as connections.
const RESERVE: usize = 1 << 20;
