//! How a halted processor's thread sleeps: on the first word of its `kvm_run`.
//!
//! The word has `immediate_exit`, which handlers of signals set, and two bytes of padding, which
//! are counted up here. So one wait sees both, and no wake-up is lost between the last look and the
//! wait.

use std::sync::atomic::{AtomicU32, Ordering};

/// The word that one processor sleeps on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HaltFutex(*const AtomicU32);

// SAFETY: an atomic word that is mapped as long as the machine is there.
unsafe impl Send for HaltFutex {}

/// `immediate_exit` is the second byte.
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
        // SAFETY: `new`'s promise.
        unsafe { &*self.0 }
    }

    /// What the word is now, unless the VMM wants its processor to leave the guest.
    pub(crate) fn prepare_wait(self) -> Option<u32> {
        let seen = self.word().load(Ordering::SeqCst);
        (seen & IMMEDIATE_EXIT == 0).then_some(seen)
    }

    /// Keeps the processor's thread from falling asleep, if it is about to.
    pub(crate) fn cancel_wait(self) {
        self.word().fetch_add(PADDING, Ordering::SeqCst);
    }

    /// Wakes the processor's thread, or keeps it from falling asleep.
    pub(crate) fn wake(self) {
        self.cancel_wait();
        // SAFETY: a futex that is mapped, as above.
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
