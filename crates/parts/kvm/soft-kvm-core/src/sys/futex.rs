//! The futex on which a halted vCPU's thread sleeps: the first word of its `kvm_run`.
//!
//! The word contains `immediate_exit`, which the VMM's signal handlers set, and two padding bytes,
//! which serve as a wakeup counter. A change of either after `prepare_wait` makes `FUTEX_WAIT`
//! return immediately, so no wakeup is lost.

use std::sync::atomic::{AtomicU32, Ordering};

/// The futex word of one vCPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HaltFutex(*const AtomicU32);

// SAFETY: the word is atomic, and stays mapped for the lifetime of the VM.
unsafe impl Send for HaltFutex {}

/// The bits of `immediate_exit`, which is the word's second byte.
const IMMEDIATE_EXIT: u32 = 0xff << 8;
const PADDING: u32 = 1 << 16;

impl HaltFutex {
    /// # Safety
    ///
    /// `word` must be the first word of a `kvm_run` that is mapped as long as this value is used.
    pub(crate) unsafe fn new(word: *const u32) -> Self {
        Self(word.cast())
    }

    fn word(&self) -> &AtomicU32 {
        // SAFETY: the caller of `new` guarantees that the word is mapped.
        unsafe { &*self.0 }
    }

    /// The value to pass to [`Self::sleep`]; `None` if `immediate_exit` is set.
    pub(crate) fn prepare_wait(self) -> Option<u32> {
        let seen = self.word().load(Ordering::SeqCst);
        (seen & IMMEDIATE_EXIT == 0).then_some(seen)
    }

    /// Makes a wait that is prepared, but has not started, return immediately.
    pub(crate) fn cancel_wait(self) {
        self.word().fetch_add(PADDING, Ordering::SeqCst);
    }

    /// Wakes the vCPU thread, or cancels its prepared wait.
    pub(crate) fn wake(self) {
        self.cancel_wait();
        // SAFETY: the caller of `new` guarantees that the word is mapped.
        unsafe { libc::syscall(libc::SYS_futex, self.0, libc::FUTEX_WAKE, i32::MAX) };
    }

    /// Sleeps until the word is no longer `seen`, a signal comes or the time is up.
    pub(crate) fn sleep(self, seen: u32, nanoseconds: u64) {
        let second = 1_000_000_000;
        let time = libc::timespec {
            tv_sec: (nanoseconds / second).cast_signed(),
            tv_nsec: (nanoseconds % second).cast_signed(),
        };
        // SAFETY: as in `wake`; the kernel reads `time` before it returns.
        unsafe {
            libc::syscall(
                libc::SYS_futex,
                self.0,
                libc::FUTEX_WAIT,
                seen,
                &raw const time,
            )
        };
    }
}
