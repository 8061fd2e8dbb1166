//! Makes signals interrupt `KVM_RUN`, as they do in the kernel.
//!
//! The interposed [`sigaction`] wraps each handler so that [`on_signal`] runs first. Fault signals
//! are not wrapped: they either belong to the emulator or are fatal.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::mem::{MaybeUninit, transmute};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering};

use x86_dbt::Kicker;

use crate::sys::futex::HaltFutex;

unsafe extern "C" {
    /// The C library's own `sigaction`, under its other name.
    fn __sigaction(signal: c_int, new: *const libc::sigaction, old: *mut libc::sigaction) -> c_int;
}

const FAULTS: [c_int; 5] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGTRAP,
];
const SIGNALS: usize = 65;
/// The VMM's handlers, indexed by signal number.
static HANDLERS: [AtomicUsize; SIGNALS] = [const { AtomicUsize::new(0) }; SIGNALS];

thread_local! {
    /// How many signals this thread has handled.
    static COUNT: Cell<u32> = const { Cell::new(0) };
    /// The futex and the kicker of the vCPU that this thread runs, set during `KVM_RUN`.
    static FUTEX: Cell<Option<HaltFutex>> = const { Cell::new(None) };
    static KICKER: Cell<*const Kicker> = const { Cell::new(ptr::null()) };
}

/// How many signals this thread has handled until now.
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

type Plain = extern "C" fn(c_int);
type Detailed = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

fn handler(signal: c_int) -> usize {
    let at = usize::try_from(signal).unwrap_or(0);
    HANDLERS
        .get(at)
        .map_or(0, |handler| handler.load(Ordering::Relaxed))
}

fn on_signal() {
    COUNT.set(COUNT.get().wrapping_add(1));
    if let Some(futex) = FUTEX.get() {
        futex.cancel_wait();
    }
    // SAFETY: `with_signal_kick` clears the pointer before its borrow of the kicker ends.
    if let Some(kicker) = unsafe { KICKER.get().as_ref() } {
        kicker.kick();
    }
}

extern "C" fn plain(signal: c_int) {
    on_signal();
    // SAFETY: `sigaction` was given a handler of this type with this signal.
    let handler: Plain = unsafe { transmute(handler(signal)) };
    handler(signal);
}

extern "C" fn detailed(signal: c_int, details: *mut libc::siginfo_t, context: *mut c_void) {
    on_signal();
    // SAFETY: `sigaction` was given a three-argument (`SA_SIGINFO`) handler for this signal.
    let handler: Detailed = unsafe { transmute(handler(signal)) };
    handler(signal, details, context);
}

/// # Safety
///
/// Same contract as the libc function.
#[unsafe(no_mangle)]
unsafe extern "C" fn sigaction(
    signal: c_int,
    new: *const libc::sigaction,
    old: *mut libc::sigaction,
) -> c_int {
    let slot = usize::try_from(signal).ok().and_then(|at| HANDLERS.get(at));
    let Some(slot) = slot.filter(|_| !FAULTS.contains(&signal)) else {
        // SAFETY: the caller upholds this function's contract.
        return unsafe { __sigaction(signal, new, old) };
    };
    let before = slot.load(Ordering::Relaxed);
    let mut ours = MaybeUninit::<libc::sigaction>::uninit();
    let mut installed: *const libc::sigaction = ptr::null();
    if !new.is_null() {
        // SAFETY: the caller upholds this function's contract.
        let mut action = unsafe { new.read() };
        if !matches!(action.sa_sigaction, libc::SIG_DFL | libc::SIG_IGN) {
            slot.store(action.sa_sigaction, Ordering::Relaxed);
            action.sa_sigaction = match action.sa_flags & libc::SA_SIGINFO {
                0 => plain as *const () as usize,
                _ => detailed as *const () as usize,
            };
        }
        installed = ours.write(action);
    }
    // SAFETY: the caller's promise; `installed` is null or the action above.
    let result = unsafe { __sigaction(signal, installed, old) };
    if result == 0 && !old.is_null() {
        // SAFETY: `old` is not null, and `__sigaction` has initialized it.
        let old = unsafe { &mut *old };
        let is_ours = [plain as *const () as usize, detailed as *const () as usize];
        if is_ours.contains(&old.sa_sigaction) {
            old.sa_sigaction = before;
        }
    }
    result
}

/// Implements `signal` and its variants, whose libc versions bypass the interposed [`sigaction`].
///
/// # Safety
///
/// Same contract as `signal`.
unsafe fn install(signal: c_int, handler: libc::sighandler_t, flags: c_int) -> libc::sighandler_t {
    // SAFETY: all zeros is a valid value of this C structure.
    let [mut new, mut old]: [libc::sigaction; 2] = unsafe { std::mem::zeroed() };
    (new.sa_sigaction, new.sa_flags) = (handler, flags);
    // SAFETY: the caller upholds this function's contract.
    match unsafe { sigaction(signal, &raw const new, &raw mut old) } {
        0 => old.sa_sigaction,
        _ => libc::SIG_ERR,
    }
}

macro_rules! installers {
    ($flags:expr => $($name:ident),+) => {$(
        /// # Safety
        ///
        /// Same contract as the libc function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(number: c_int, new: libc::sighandler_t) -> libc::sighandler_t {
            // SAFETY: the caller upholds this function's contract.
            unsafe { install(number, new, $flags) }
        }
    )+};
}

installers!(libc::SA_RESTART => signal, bsd_signal, ssignal);
installers!(libc::SA_RESETHAND | libc::SA_NODEFER => sysv_signal, __sysv_signal);

/// Blocks further signals in this thread until it is dropped. Signal `n` is bit `n - 1` of a mask.
#[derive(Debug)]
pub(crate) struct BlockedSignals {
    mask: u64,
    previous: u64,
}

impl BlockedSignals {
    pub(crate) fn new(mask: u64) -> Self {
        /// The C library needs signals 32 to 34 in all threads, for `setuid` and cancellation.
        const RESERVED: u64 = 7 << 31;
        let faults: u64 = FAULTS.iter().map(|signal| 1 << (signal - 1)).sum();
        let reserved = RESERVED & ((1 << (libc::SIGRTMIN() - 1)) - 1);
        let previous = change_mask(libc::SIG_BLOCK, mask & !(faults | reserved));
        Self { mask, previous }
    }

    /// Whether a signal is pending that the thread had blocked and the mask does not. Under
    /// `KVM_SET_SIGNAL_MASK` such a signal ends `KVM_RUN` and stays pending, so it is polled:
    /// unblocking would deliver it.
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
