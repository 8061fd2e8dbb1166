//! Prepares glibc's allocator for vCPU threads that run under seccomp.

use std::hint::black_box;
use std::sync::Once;
use std::thread;

/// The block size. It is below glibc's mmap threshold, so that blocks come from the thread's heap.
const SIZE: usize = 100 << 10;

/// Makes glibc read `/proc/sys/vm/overcommit_memory` now.
///
/// glibc reads and caches the file when a thread's heap first shrinks. Under the VMM's seccomp
/// filter, that thread could not open it.
pub(crate) fn preload_overcommit_setting() {
    /// Freeing this many blocks makes the heap shrink.
    const BLOCKS: usize = 8;
    static DONE: Once = Once::new();
    DONE.call_once(|| {
        let freed = thread::spawn(|| {
            drop([(); BLOCKS].map(|()| black_box(Vec::<u8>::with_capacity(SIZE))));
        });
        // Ignore a failure, in which case glibc reads the file later.
        let _ = freed.join();
    });
}
