//! One-time initialisation of a process and its threads, before the first guest needs it.

use std::cell::Cell;
use std::hint::black_box;
use std::thread;

use iced_x86::{Decoder, DecoderOptions, Encoder};

/// Builds the decoder's and encoder's tables and prefaults `heap` bytes of heap, on a background
/// thread. Call this before building the VM if the guest must start within milliseconds. Otherwise
/// the first guest does this work on demand.
///
/// The prefaulted memory stays in the heap and can serve any allocation. Prefaulting only works
/// with glibc, and only for the main thread's heap.
pub fn warm_up(heap: usize) {
    let memory = HeapReservation::reserve(heap);
    let warm = move || {
        memory.prefault();
        build_tables();
    };
    // If no thread can be created, everything is initialised on demand.
    let _ = thread::Builder::new().name("warm up".into()).spawn(warm);
}

/// Builds the tables that the decoder and the encoder otherwise build on first use.
pub(crate) fn build_tables() {
    let no_operation = Decoder::new(64, &[0x90], DecoderOptions::NONE).decode();
    let _ = Encoder::new(64).encode(&no_operation, 0);
}

/// Grows this thread's heap, using huge pages, so that it can hold the decoded code of a guest
/// kernel. Call this on each new thread that runs a vCPU.
///
/// glibc grows a thread's heap by one `mprotect` and one page fault for every 4 KiB, but keeps the
/// address range when the heap shrinks. The memory is allocated only when it is used.
#[expect(unsafe_code, reason = "advice about memory has no safe interface")]
pub fn grow_thread_heap() {
    /// Stay below glibc's mmap threshold, so that the blocks come from the heap.
    const BLOCK_BYTES: usize = 100 << 10;
    const BLOCK_COUNT: usize = 400;
    const HUGE_PAGE_BYTES: usize = 2 << 20;
    thread_local!(static IS_DONE: Cell<bool> = const { Cell::new(false) });
    if IS_DONE.replace(true) {
        return;
    }
    let blocks = [(); BLOCK_COUNT].map(|()| black_box(Vec::<u8>::with_capacity(BLOCK_BYTES)));
    let (first, last) = (blocks[0].as_ptr(), blocks[BLOCK_COUNT - 1].as_ptr());
    let length = last.addr().wrapping_sub(first.addr());
    drop(blocks);
    // Only give the advice if the blocks were contiguous, which other allocators may not ensure.
    if (HUGE_PAGE_BYTES..(BLOCK_COUNT + 1) * BLOCK_BYTES).contains(&length) {
        let start = first.map_addr(|address| address.next_multiple_of(HUGE_PAGE_BYTES));
        // SAFETY: the advice changes no content, and fails where nothing is mapped.
        unsafe {
            libc::madvise(
                start.cast_mut().cast(),
                length - HUGE_PAGE_BYTES,
                libc::MADV_HUGEPAGE,
            )
        };
    }
}

/// The memory that the allocator will hand out next.
struct HeapReservation {
    start: usize,
    length: usize,
}

#[cfg(target_env = "gnu")]
#[expect(
    unsafe_code,
    reason = "asks the host for memory that the allocator has"
)]
impl HeapReservation {
    /// Grows the allocator's heap by `bytes` at once.
    fn reserve(bytes: usize) -> Self {
        let pad = i32::try_from(bytes).unwrap_or(i32::MAX);
        for (option, value) in [
            (libc::M_TOP_PAD, pad),
            (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD),
        ] {
            // SAFETY: these options do not affect existing allocations.
            unsafe { libc::mallopt(option, value) };
        }
        // Allocate more than the heap has left, to make it grow now.
        let first = Vec::<u8>::with_capacity(MMAP_THRESHOLD as usize / 4);
        let start = first.as_ptr().addr().next_multiple_of(PAGE);
        // SAFETY: only reads the end of the heap.
        let end = unsafe { libc::sbrk(0) }.addr();
        let length = end.saturating_sub(start).min(bytes);
        Self { start, length }
    }

    /// Faults in the reserved memory, using huge pages if the host has any.
    fn prefault(&self) {
        let start = std::ptr::with_exposed_provenance_mut(self.start);
        for advice in [libc::MADV_HUGEPAGE, libc::MADV_POPULATE_WRITE] {
            // SAFETY: the contents of these pages are unchanged. If they no longer exist, or the
            // host does not know the advice, the call fails.
            unsafe { libc::madvise(start, self.length, advice) };
        }
    }
}

#[cfg(not(target_env = "gnu"))]
impl HeapReservation {
    fn reserve(_: usize) -> Self {
        let (start, length) = (0, 0);
        Self { start, length }
    }

    fn prefault(&self) {
        let _ = (self.start, self.length);
    }
}

/// Allocations of at least this size use `mmap` instead of the heap.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD: i32 = 1 << 20;
#[cfg(target_env = "gnu")]
const PAGE: usize = 4096;

#[cfg(test)]
mod tests {
    #[test]
    fn allocation_works_during_warm_up() {
        super::warm_up(8 << 20);
        let mut all: Vec<Vec<usize>> = Vec::new();
        for length in 0..4000 {
            all.push(vec![length; length]);
        }
        let sums = all.iter().map(|all| all.iter().sum::<usize>());
        assert!(sums.enumerate().all(|(length, sum)| sum == length * length));
    }
}
