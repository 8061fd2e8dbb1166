//! Signals of the thread that executes `KVM_RUN`.

use std::cell::Cell;
use std::ffi::c_int;
use std::ptr;

use x86_dbt::Kicker;

use crate::sys::futex::HaltFutex;

/// The synchronous signals that a faulting instruction raises. They never interrupt `KVM_RUN`.
pub const FAULTS: [c_int; 5] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGTRAP,
];

thread_local! {
    /// How many signals this thread has handled.
    static COUNT: Cell<u32> = const { Cell::new(0) };
    /// The futex and the kicker of the vCPU that this thread runs, set during `KVM_RUN`.
    static FUTEX: Cell<Option<HaltFutex>> = const { Cell::new(None) };
    static KICKER: Cell<*const Kicker> = const { Cell::new(ptr::null()) };
}

/// Returns the number of signals that this thread has handled so far.
pub(crate) fn count() -> u32 {
    COUNT.get()
}

/// Calls `act`. Meanwhile, a signal on this thread kicks the vCPU and cancels its futex wait.
pub(crate) fn with_signal_kick<T>(futex: HaltFutex, kicker: &Kicker, act: impl FnOnce() -> T) -> T {
    FUTEX.set(Some(futex));
    KICKER.set(kicker);
    let result = act();
    KICKER.set(ptr::null());
    FUTEX.set(None);
    result
}

/// Ends this thread's `KVM_RUN`, if any. Call it from a signal handler.
pub fn on_signal() {
    COUNT.set(COUNT.get().wrapping_add(1));
    if let Some(futex) = FUTEX.get() {
        futex.cancel_wait();
    }
    // SAFETY: `with_signal_kick` clears the pointer before its borrow of the kicker ends.
    if let Some(kicker) = unsafe { KICKER.get().as_ref() } {
        kicker.kick();
    }
}

/// A guard that blocks signals in this thread until it is dropped. Signal `n` is bit `n - 1` of a
/// mask.
#[derive(Debug)]
pub(crate) struct BlockedSignals {
    mask: u64,
    previous: u64,
}

impl BlockedSignals {
    pub(crate) fn new(mask: u64) -> Self {
        /// Signals 32 to 34, which must not be blocked: the C library needs them in all threads,
        /// for `setuid` and thread cancellation.
        const RESERVED: u64 = 7 << 31;
        // Never block fault signals. In particular, a seccomp trap is fatal while `SIGSYS` is
        // blocked.
        let faults: u64 = FAULTS
            .iter()
            .chain(&[libc::SIGSYS])
            .map(|signal| 1 << (signal - 1))
            .sum();
        let reserved = RESERVED & ((1 << (libc::SIGRTMIN() - 1)) - 1);
        let previous = change_mask(libc::SIG_BLOCK, mask & !(faults | reserved));
        Self { mask, previous }
    }

    /// Returns whether a pending signal is blocked by the thread's mask but not by the vCPU's mask.
    /// With `KVM_SET_SIGNAL_MASK`, that signal must end `KVM_RUN` and stay pending. It has to be
    /// polled, because unblocking it would deliver it.
    pub(crate) fn has_unmasked_signal(&self) -> bool {
        let mut pending = 0_u64;
        // SAFETY: the kernel writes eight bytes.
        unsafe { libc::syscall(libc::SYS_rt_sigpending, &raw mut pending, size_of::<u64>()) };
        pending & !self.mask != 0
    }
}

impl Drop for BlockedSignals {
    fn drop(&mut self) {
        change_mask(libc::SIG_SETMASK, self.previous);
    }
}

fn change_mask(how: c_int, mask: u64) -> u64 {
    let mut previous = 0_u64;
    let (new, old) = (&raw const mask, &raw mut previous);
    // SAFETY: the kernel reads and writes eight bytes.
    unsafe { libc::syscall(libc::SYS_rt_sigprocmask, how, new, old, size_of::<u64>()) };
    previous
}
