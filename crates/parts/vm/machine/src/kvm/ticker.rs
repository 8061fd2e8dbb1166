//! Periodically signals the vCPU thread to make `KVM_RUN` return.
#![expect(unsafe_code, reason = "signals to one thread have no safe interface")]

use std::io;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use libc::{c_int, c_void, pthread_t, siginfo_t};
use vmm_sys_util::signal::{Killable, SIGRTMIN, register_signal_handler};

/// Interrupts the thread that started it until it is dropped.
pub(super) struct Ticker {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Ticker {
    /// Interrupts system calls of the calling thread every `period`.
    pub(super) fn start(period: Duration) -> io::Result<Self> {
        install_kick_handler()?;
        let target = SignalTarget::current();
        let (stop, stopped) = channel();
        let thread = thread::Builder::new()
            .name("ticker".into())
            .spawn(move || {
                while stopped.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
                    // A failed kick only delays the exit.
                    let _ = target.kill(SIGRTMIN());
                }
            })?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // Ignore the join result, because the ticker thread does not panic.
            let _ = thread.join();
        }
    }
}

/// Installs a no-op handler, so that the signal only interrupts system calls.
pub(super) fn install_kick_handler() -> io::Result<()> {
    register_signal_handler(SIGRTMIN(), ignore).map_err(io::Error::from)
}

/// A vCPU thread that can be kicked.
pub(super) struct SignalTarget(pthread_t);

impl SignalTarget {
    /// The calling thread.
    pub(super) fn current() -> Self {
        // SAFETY: `pthread_self` has no preconditions.
        Self(unsafe { libc::pthread_self() })
    }
}

// SAFETY: the handle is used only while its thread is alive. A `Ticker` stays in the stack frame of
// the `KvmEngine` method that started it, and joins its signalling thread on drop. With multiple
// vCPUs, the BSP thread clears its handle before exiting, under the lock that guards every use.
unsafe impl Killable for SignalTarget {
    fn pthread_handle(&self) -> pthread_t {
        self.0
    }
}

/// Does nothing: the signal only has to cause `EINTR`.
extern "C" fn ignore(_: c_int, _: *mut siginfo_t, _: *mut c_void) {}
