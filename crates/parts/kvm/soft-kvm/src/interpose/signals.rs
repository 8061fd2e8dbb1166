//! Makes signals interrupt `KVM_RUN`, as they do in the kernel.
//!
//! The interposed [`sigaction`] wraps each handler so that [`on_signal`] runs first. Fault signals
//! are not wrapped: they either belong to the emulator or are fatal.

use std::ffi::{c_int, c_void};
use std::mem::{MaybeUninit, transmute};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering};

use soft_kvm_core::signals::{FAULTS, on_signal};

unsafe extern "C" {
    /// The C library's own `sigaction`, through an alias that is not interposed.
    fn __sigaction(signal: c_int, new: *const libc::sigaction, old: *mut libc::sigaction) -> c_int;
}

const SIGNALS: usize = 65;
/// The VMM's handlers, indexed by signal number.
static HANDLERS: [AtomicUsize; SIGNALS] = [const { AtomicUsize::new(0) }; SIGNALS];

type Plain = extern "C" fn(c_int);
type Detailed = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

fn vmm_handler(signal: c_int) -> usize {
    let at = usize::try_from(signal).unwrap_or(0);
    HANDLERS
        .get(at)
        .map_or(0, |handler| handler.load(Ordering::Relaxed))
}

extern "C" fn plain(signal: c_int) {
    on_signal();
    // SAFETY: `sigaction` was given a handler of this type with this signal.
    let handler: Plain = unsafe { transmute(vmm_handler(signal)) };
    handler(signal);
}

extern "C" fn detailed(signal: c_int, details: *mut libc::siginfo_t, context: *mut c_void) {
    on_signal();
    // SAFETY: `sigaction` was given a three-argument (`SA_SIGINFO`) handler for this signal.
    let handler: Detailed = unsafe { transmute(vmm_handler(signal)) };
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
    // SAFETY: the caller guarantees that `old` is valid, and `installed` is null or points to the
    // action above.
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
