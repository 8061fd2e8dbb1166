//! Global allocators that measure a test's use of the heap.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

thread_local!(static ALLOCATIONS: Cell<u64> = const { Cell::new(0) });
static BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Counts the allocations of each thread, so other tests may run in the same process.
#[derive(Debug)]
pub struct AllocationCounter;

impl AllocationCounter {
    /// Returns how often the current thread has allocated.
    pub fn count(&self) -> u64 {
        ALLOCATIONS.get()
    }
}

// SAFETY: both methods pass their arguments to the system's allocator unchanged.
unsafe impl GlobalAlloc for AllocationCounter {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller upholds the contract of this method.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the pointer comes from `alloc` above, with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Counts the bytes that all threads hold, so a test that uses it needs its own process.
#[derive(Debug)]
pub struct HeapMeter;

impl HeapMeter {
    /// Returns the number of bytes that are allocated now.
    pub fn bytes(&self) -> usize {
        BYTES.load(Relaxed)
    }

    /// Returns the result of `work`, and the peak of its additional heap use in bytes.
    pub fn peak_growth<T>(&self, work: impl FnOnce() -> T) -> (T, usize) {
        let before = self.bytes();
        PEAK_BYTES.store(before, Relaxed);
        let result = work();
        (result, PEAK_BYTES.load(Relaxed) - before)
    }
}

// SAFETY: both methods pass their arguments to the system's allocator unchanged.
unsafe impl GlobalAlloc for HeapMeter {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let before = BYTES.fetch_add(layout.size(), Relaxed);
        PEAK_BYTES.fetch_max(before + layout.size(), Relaxed);
        // SAFETY: the caller upholds the contract of this method.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        BYTES.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the pointer comes from `alloc` above, with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}
