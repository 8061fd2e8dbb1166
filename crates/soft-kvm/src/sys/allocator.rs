//! Prepares glibc's allocator for the threads that run processors.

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
