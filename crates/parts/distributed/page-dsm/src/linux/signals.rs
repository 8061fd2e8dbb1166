//! A SIGBUS handler that lets threads resolve their own page faults.
//!
//! The handler takes locks and allocates, so it is not async-signal-safe. That is acceptable
//! because it does so only when a thread faults on the shared region. Neither the handler's locks
//! nor the allocator live in that region, so the thread cannot have been interrupted inside them.
//! The locks are the standard library's, because `parking_lot` shares its wait queues with all
//! locks of the program, and those may live in the region.
//!
//! Any other SIGBUS is forwarded to the previously installed handler.

#![expect(
    unsafe_code,
    reason = "the standard library has no handlers of signals"
)]

use std::io;
use std::mem::MaybeUninit;
use std::ptr::{null, null_mut};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use libc::{c_int, c_void, siginfo_t};

use super::engine::Engine;
use crate::Access;

/// The engine of each region of this process.
static ENGINES: RwLock<Vec<Arc<Engine>>> = RwLock::new(Vec::new());
/// The previous action for SIGBUS.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

/// Registers an engine with the SIGBUS handler until it is dropped.
#[derive(Debug)]
pub(super) struct SigbusRegistration(Arc<Engine>);

impl SigbusRegistration {
    pub(super) fn new(engine: Arc<Engine>) -> io::Result<Self> {
        let mut engines = ENGINES.write().unwrap_or_else(PoisonError::into_inner);
        // Install the handler while holding the lock, so that no other thread proceeds before it is
        // in place.
        install()?;
        engines.push(Arc::clone(&engine));
        Ok(Self(engine))
    }
}

impl Drop for SigbusRegistration {
    fn drop(&mut self) {
        let mut engines = ENGINES.write().unwrap_or_else(PoisonError::into_inner);
        engines.retain(|engine| !Arc::ptr_eq(engine, &self.0));
    }
}

fn install() -> io::Result<()> {
    if PREVIOUS_ACTION.get().is_some() {
        return Ok(());
    }
    let mut previous = MaybeUninit::zeroed();
    // SAFETY: the new action is null, so the call only stores the current action in `previous`.
    check_libc_result(unsafe { libc::sigaction(libc::SIGBUS, null(), previous.as_mut_ptr()) })?;
    // SAFETY: a zeroed `sigaction` is valid, and the call above has filled it in.
    let previous = unsafe { previous.assume_init() };
    PREVIOUS_ACTION.get_or_init(|| previous);
    let handler: extern "C" fn(c_int, *mut siginfo_t, *mut c_void) = handle_sigbus;
    let mut action = default_action();
    action.sa_sigaction = handler as *const () as usize;
    // `SA_ONSTACK` is omitted, because an alternate signal stack is too small for this handler.
    action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
    // SAFETY: the handler has the type that SA_SIGINFO requires.
    check_libc_result(unsafe { libc::sigaction(libc::SIGBUS, &raw const action, null_mut()) })
}

fn check_libc_result(result: c_int) -> io::Result<()> {
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn default_action() -> libc::sigaction {
    // SAFETY: a zeroed `sigaction` is valid. It means SIG_DFL with no flags and an empty mask.
    unsafe { MaybeUninit::zeroed().assume_init() }
}

extern "C" fn handle_sigbus(signal: c_int, info: *mut siginfo_t, context: *mut c_void) {
    // SAFETY: the C library provides an errno for each thread, at a fixed address.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: `errno` points to this thread's errno.
    let previous = unsafe { *errno };
    // SAFETY: the kernel passes a valid structure to handlers with SA_SIGINFO.
    let siginfo = unsafe { &*info };
    if !try_handle_fault(siginfo, context) {
        chain_to_previous(signal, info, context);
    }
    // SAFETY: `errno` points to this thread's errno, which the interrupted code may be about to
    // read.
    unsafe { *errno = previous };
}

/// Tries to resolve the signal as a fault on a shared region. Returns whether the access can be
/// retried.
fn try_handle_fault(info: &siginfo_t, context: *mut c_void) -> bool {
    // Userfaultfd raises `BUS_ADRERR`. Signals sent with `kill` have a different code, and on most
    // kernels so do accesses to poisoned pages.
    if info.si_code != libc::BUS_ADRERR {
        return false;
    }
    // SAFETY: signals with this code have an address.
    let address = unsafe { info.si_addr() }.addr();
    let engines = ENGINES.read().unwrap_or_else(PoisonError::into_inner);
    let pages = engines
        .iter()
        .map(|engine| engine.shared.view.page_at(address));
    let found = pages
        .zip(engines.iter())
        .find_map(|(page, engine)| Some((page?, Arc::clone(engine))));
    drop(engines);
    found.is_some_and(|(page, engine)| engine.serve_inline(page, fault_access(context)))
}

/// Returns whether the faulting access was a read or a write, if the CPU reports this.
#[cfg(target_arch = "x86_64")]
fn fault_access(context: *mut c_void) -> Option<Access> {
    /// Intel SDM volume 3, section 4.7: bit 1 of a page fault's error code.
    const PF_WRITE: i64 = 2;
    let context = context.cast::<libc::ucontext_t>();
    let index = usize::try_from(libc::REG_ERR).ok()?;
    // SAFETY: the kernel passes a valid context to handlers with SA_SIGINFO.
    let error = unsafe { (*context).uc_mcontext.gregs[index] };
    Some(if error & PF_WRITE == 0 {
        Access::Read
    } else {
        Access::Write
    })
}

#[cfg(not(target_arch = "x86_64"))]
fn fault_access(_: *mut c_void) -> Option<Access> {
    None
}

/// Executes the previous action for the signal.
fn chain_to_previous(signal: c_int, info: *mut siginfo_t, context: *mut c_void) {
    let previous = PREVIOUS_ACTION
        .get()
        .copied()
        .unwrap_or_else(default_action);
    match previous.sa_sigaction {
        libc::SIG_DFL | libc::SIG_IGN => {
            // SAFETY: the kernel passed `info` to a handler with SA_SIGINFO, so it is valid.
            let is_sent = unsafe { (*info).si_code } <= 0;
            if previous.sa_sigaction == libc::SIG_IGN && is_sent {
                return;
            }
            let action = default_action();
            // Restore the default action, which kills the process. After this handler returns, the
            // thread either faults again or receives the signal raised below.
            //
            // SAFETY: the default action is always valid.
            unsafe { libc::sigaction(signal, &raw const action, null_mut()) };
            if is_sent {
                // SAFETY: the signal is blocked until this function returns.
                unsafe { libc::raise(signal) };
            }
        }
        handler if previous.sa_flags & libc::SA_SIGINFO != 0 => {
            type Handler = extern "C" fn(c_int, *mut siginfo_t, *mut c_void);
            // SAFETY: a handler installed with SA_SIGINFO has this signature.
            let handler = unsafe { std::mem::transmute::<usize, Handler>(handler) };
            handler(signal, info, context);
        }
        handler => {
            // SAFETY: a handler installed without SA_SIGINFO has this signature.
            let handler = unsafe { std::mem::transmute::<usize, extern "C" fn(c_int)>(handler) };
            handler(signal);
        }
    }
}
