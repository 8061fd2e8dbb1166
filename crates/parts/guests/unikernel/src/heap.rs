//! Heap allocators, and access to the guest's free memory. An image selects its allocator like
//! this:
//!
//! ```ignore
//! #[global_allocator]
//! static HEAP: unikernel::heap::Pools = unikernel::heap::Pools::new();
//! ```
//!
//! | allocator | method | suited to |
//! |---|---|---|
//! | [`Bump`] | advances a pointer | programs that are short or allocate everything early |
//! | [`Pools`] | a list for each power of two up to 2 KiB, and whole pages | servers |
//! | [`Buddy`] | a list for each power of two; merges free blocks | mixed sizes, long runs |
//! | any other | | give it what [`free_memory`] returns |
#![expect(unsafe_code, reason = "allocators")]

mod buddy;
mod pages;

pub use buddy::Buddy;

use core::alloc::{GlobalAlloc, Layout};
use core::cell::UnsafeCell;
use core::ptr::{NonNull, null_mut, with_exposed_provenance_mut};

use crate::preempt::PreemptGuard;
use crate::start;
use pages::{PAGE, PageAllocator};

/// Takes ownership of all unused memory, from the end of the image to the end of RAM. Returns its
/// address and length, both multiples of the page size. Later calls return a length of 0.
pub fn free_memory() -> (NonNull<u8>, usize) {
    let pages = start::take_free_memory();
    let start = with_exposed_provenance_mut(pages.start);
    (
        NonNull::new(start).unwrap_or(NonNull::dangling()),
        pages.len(),
    )
}

/// Allocates consecutive blocks; only the latest block can be freed.
#[derive(Debug, Default)]
pub struct Bump(UnsafeCell<Region>);

/// An allocator with one free list for each power of two from 16 bytes to 2 KiB. Larger allocations
/// get whole pages.
#[derive(Debug)]
pub struct Pools(UnsafeCell<PoolLists>);

/// The memory range that the bump allocator has not handed out yet.
#[derive(Debug, Default)]
struct Region {
    next: usize,
    end: usize,
    is_initialized: bool,
}

#[derive(Debug)]
struct PoolLists {
    pages: PageAllocator,
    is_initialized: bool,
    /// The heads of the free lists, indexed by log2 of the block size.
    free: [*mut FreeBlock; PAGE_SHIFT],
}

#[derive(Debug)]
struct FreeBlock {
    next: *mut FreeBlock,
}

// SAFETY: there is one CPU, and no other thread runs while a `PreemptGuard` is held.
unsafe impl Sync for Bump {}
// SAFETY: there is one CPU, and no other thread runs while a `PreemptGuard` is held.
unsafe impl Sync for Pools {}

impl Bump {
    /// Creates an allocator that uses all free memory.
    #[must_use]
    pub const fn new() -> Self {
        Self(UnsafeCell::new(Region::new()))
    }
}

impl Pools {
    /// Creates an allocator that uses all free memory.
    #[must_use]
    pub const fn new() -> Self {
        Self(UnsafeCell::new(PoolLists {
            pages: PageAllocator::new(),
            is_initialized: false,
            free: [null_mut(); PAGE_SHIFT],
        }))
    }

    /// Returns the number of bytes in free pages, which need not be contiguous. A server should
    /// check this before it accepts another client, because the guest exits when memory runs out.
    #[must_use]
    pub fn free(&self) -> usize {
        let _guard = PreemptGuard::new();
        // SAFETY: `PreemptGuard` disables preemption, and no reference outlives this call.
        let lists = unsafe { &mut *self.0.get() };
        lists.init();
        lists.pages.free_bytes()
    }
}

impl Default for Pools {
    fn default() -> Self {
        Self::new()
    }
}

impl Region {
    const fn new() -> Self {
        Self {
            next: 0,
            end: 0,
            is_initialized: false,
        }
    }

    fn allocate(&mut self, size: usize, align: usize) -> *mut u8 {
        if !self.is_initialized {
            let (start, length) = free_memory();
            self.next = start.as_ptr().expose_provenance();
            self.end = self.next + length;
            self.is_initialized = true;
        }
        let start = self.next.next_multiple_of(align);
        match start.checked_add(size) {
            Some(end) if end <= self.end => {
                self.next = end;
                with_exposed_provenance_mut(start)
            }
            _ => null_mut(),
        }
    }
}

// SAFETY: each block is inside the region, aligned, and allocated to one owner until it is freed.
unsafe impl GlobalAlloc for Bump {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let _guard = PreemptGuard::new();
        // SAFETY: `PreemptGuard` disables preemption, and no reference outlives this call.
        let region = unsafe { &mut *self.0.get() };
        region.allocate(layout.size(), layout.align())
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let _guard = PreemptGuard::new();
        // SAFETY: `PreemptGuard` disables preemption, and no reference outlives this call.
        let region = unsafe { &mut *self.0.get() };
        if block.addr() + layout.size() == region.next {
            region.next = block.addr();
        }
    }
}

impl PoolLists {
    fn allocate(&mut self, layout: Layout) -> *mut u8 {
        let size_class = size_class(layout);
        if size_class >= PAGE_SHIFT {
            return self.allocate_pages(layout.size(), layout.align());
        }
        // Refill the list by splitting a page, which aligns each block to its size.
        if self.free[size_class].is_null() {
            let page = self.allocate_pages(PAGE, PAGE);
            if page.is_null() {
                return page;
            }
            for at in (0..PAGE).step_by(1 << size_class) {
                self.release(page.wrapping_add(at), size_class);
            }
        }
        let first = self.free[size_class];
        // SAFETY: blocks in a list are free, and were written by `release`.
        self.free[size_class] = unsafe { (*first).next };
        first.cast()
    }

    /// On the first call, adds all of the guest's free memory to the page allocator.
    fn init(&mut self) {
        if !self.is_initialized {
            self.is_initialized = true;
            let (start, length) = free_memory();
            if length > 0 {
                // SAFETY: no other code uses this memory.
                unsafe {
                    self.pages
                        .release(start.as_ptr().expose_provenance(), length);
                }
            }
        }
    }

    fn allocate_pages(&mut self, size: usize, align: usize) -> *mut u8 {
        self.init();
        match size.checked_next_multiple_of(PAGE) {
            Some(size) => self.pages.allocate(size, align.max(PAGE)),
            None => null_mut(),
        }
    }

    /// Adds a free block to its list.
    fn release(&mut self, block: *mut u8, size_class: usize) {
        let free = block.cast::<FreeBlock>();
        let next = self.free[size_class];
        // SAFETY: the caller owns the block, whose size and alignment are at least 16 bytes.
        unsafe { free.write(FreeBlock { next }) };
        self.free[size_class] = free;
    }
}

/// Returns log2 of the block size for `layout`.
fn size_class(layout: Layout) -> usize {
    let size = layout.size().max(layout.align()).max(16);
    // Round up to a power of two.
    (size - 1).ilog2() as usize + 1
}

// SAFETY: blocks are disjoint, and have the size and alignment of their size class. Each block is
// either in its free list or allocated.
unsafe impl GlobalAlloc for Pools {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let _guard = PreemptGuard::new();
        // SAFETY: `PreemptGuard` disables preemption, and no reference outlives this call.
        let lists = unsafe { &mut *self.0.get() };
        lists.allocate(layout)
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let _guard = PreemptGuard::new();
        // SAFETY: `PreemptGuard` disables preemption, and no reference outlives this call.
        let lists = unsafe { &mut *self.0.get() };
        match size_class(layout) {
            size_class @ ..PAGE_SHIFT => lists.release(block, size_class),
            _ => {
                let size = layout.size().next_multiple_of(PAGE);
                // SAFETY: the caller owns the pages, and frees them.
                unsafe { lists.pages.release(block.expose_provenance(), size) };
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size is valid with the old alignment.
        let new_layout = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        if block_size(new_layout) == block_size(layout) {
            return block;
        }
        // SAFETY: the caller owns the block, and `new_layout` is valid as above.
        unsafe { reallocate(self, block, layout, new_layout) }
    }
}

/// Moves the contents of a block to a new one, and frees the old one. Returns null if there is no
/// memory; the old block is then unchanged.
///
/// # Safety
///
/// The caller must own the block, which was allocated for `layout`; `new_layout` must have the same
/// alignment, and a size above 0.
unsafe fn reallocate(
    heap: &impl GlobalAlloc,
    block: *mut u8,
    layout: Layout,
    new_layout: Layout,
) -> *mut u8 {
    // SAFETY: the size of `new_layout` is not 0.
    let new = unsafe { heap.alloc(new_layout) };
    if !new.is_null() {
        // SAFETY: both blocks have this length, and they are disjoint.
        unsafe { new.copy_from_nonoverlapping(block, layout.size().min(new_layout.size())) };
        // SAFETY: the caller owned the block, and gives it up.
        unsafe { heap.dealloc(block, layout) };
    }
    new
}

/// Returns the size of the block that is allocated for `layout`.
fn block_size(layout: Layout) -> usize {
    match size_class(layout) {
        size_class @ ..PAGE_SHIFT => 1 << size_class,
        _ => layout.size().next_multiple_of(PAGE),
    }
}

/// The logarithm of [`PAGE`]: blocks of this size and above consist of whole pages.
const PAGE_SHIFT: usize = PAGE.trailing_zeros() as usize;
