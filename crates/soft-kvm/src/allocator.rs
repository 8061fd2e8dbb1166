//! Prepares glibc's allocator for the threads that run processors.

use std::cell::Cell;
use std::hint::black_box;
use std::sync::Once;
use std::thread;

/// Less than glibc maps on its own.
const SIZE: usize = 100 << 10;

/// Has glibc read `/proc/sys/vm/overcommit_memory` now.
///
/// It does so when a thread's heap shrinks for the first time, and then remembers the answer. Under
/// a VMM's filter that thread could not open the file.
pub(crate) fn prepare() {
    /// Together more than a heap keeps.
    const BLOCKS: usize = 8;
    static DONE: Once = Once::new();
    DONE.call_once(|| {
        let freed = thread::spawn(|| {
            drop([(); BLOCKS].map(|()| black_box(Vec::<u8>::with_capacity(SIZE))));
        });
        // If it panics, heaps shrink as before.
        let _ = freed.join();
    });
}

/// Makes room in this thread's heap for the decoded code of a kernel, in huge pages.
///
/// glibc grows a thread's heap by one `mprotect` and one page fault for every 4 KiB, but keeps the
/// address range when the heap shrinks. The memory is allocated only when it is used.
pub(crate) fn grow() {
    const BLOCKS: usize = 400;
    const HUGE: usize = 2 << 20;
    thread_local!(static IS_DONE: Cell<bool> = const { Cell::new(false) });
    if IS_DONE.replace(true) {
        return;
    }
    let blocks = [(); BLOCKS].map(|()| black_box(Vec::<u8>::with_capacity(SIZE)));
    let (first, last) = (blocks[0].as_ptr(), blocks[BLOCKS - 1].as_ptr());
    let length = last.addr().wrapping_sub(first.addr());
    drop(blocks);
    // Other allocators place the blocks differently.
    if (HUGE..(BLOCKS + 1) * SIZE).contains(&length) {
        let start = first.map_addr(|address| address.next_multiple_of(HUGE));
        // SAFETY: the advice changes no content, and fails where nothing is mapped.
        unsafe { libc::madvise(start.cast_mut().cast(), length - HUGE, libc::MADV_HUGEPAGE) };
    }
}
