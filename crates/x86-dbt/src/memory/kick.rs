//! Interrupts a running vCPU from another thread.

use std::fmt;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use super::layout::{Header, SIGNAL_STACK};
use crate::host::arena::Mapping;

/// A kick subtracts this from the instruction budget, so that the next budget check fails. It
/// exceeds any budget and leaves the low 32 bits intact.
const KICK_BIAS: i64 = 1 << 62;

/// Forces a vCPU to return from [`resume`](crate::Cpu::resume), from another thread. If the vCPU is
/// not running, its next run returns immediately.
///
/// The vCPU usually stops within a few instructions, but may execute up to about a million more.
/// Repeat the kick if that delay is too long.
///
/// ```
/// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
/// # let mut cpu = guest(b"\x40\xeb\xfd");
/// use x86_dbt::{ExitReason, Isolated};
///
/// // The guest is in an endless loop.
/// let kicker = cpu.kicker();
/// std::thread::spawn(move || kicker.kick());
/// assert_eq!(cpu.resume(&mut Isolated, u64::MAX), ExitReason::Kicked);
/// ```
#[derive(Clone)]
pub struct Kicker {
    /// The first mapping of the vCPU's frame. All mappings share the same header.
    view: Arc<Mapping>,
    wakeup: Arc<KickEvent>,
}

/// An eventfd that becomes readable if the vCPU is kicked while a thread is listening.
#[derive(Default)]
struct KickEvent {
    event: OnceLock<OwnedFd>,
    has_listener: AtomicBool,
    /// The eventfd may be readable.
    is_signalled: AtomicBool,
    /// Called instead of writing to the eventfd.
    relay: Mutex<Option<Relay>>,
}

type Relay = Arc<dyn Fn() + Send + Sync>;

impl KickEvent {
    /// Wakes the listener. Never blocks on the lock, because signal handlers may call this.
    fn signal(&self, event: &OwnedFd) {
        if let Ok(Some(relay)) = self.relay.try_lock().as_deref() {
            return relay();
        }
        let one = 1_u64;
        // SAFETY: eight bytes are read from `one`.
        unsafe { libc::write(event.as_raw_fd(), (&raw const one).cast(), 8) };
        self.is_signalled.store(true, Ordering::SeqCst);
    }
}

impl Kicker {
    pub(super) fn new(view: Arc<Mapping>) -> Self {
        Self {
            view,
            wakeup: Arc::default(),
        }
    }

    /// Ends the vCPU's current run, or its next run if it is not running.
    pub fn kick(&self) {
        self.kick_flag().store(1, Ordering::SeqCst);
        if self.wakeup.has_listener.load(Ordering::SeqCst)
            && let Some(event) = self.wakeup.event.get()
        {
            return self.wakeup.signal(event);
        }
        let budget = self.budget();
        let mut remaining = budget.load(Ordering::SeqCst);
        // Translated code decrements the budget non-atomically, so it may overwrite this update.
        // That delays the kick, but the instruction count stays exact.
        while !is_kicked(remaining) {
            let swap = budget.compare_exchange_weak(
                remaining,
                remaining - KICK_BIAS,
                Ordering::SeqCst,
                Ordering::SeqCst,
            );
            match swap {
                Ok(_) => return,
                Err(now) => remaining = now,
            }
        }
    }

    /// Returns an eventfd that each kick signals until [`ignore`](Self::ignore) is called, or
    /// `None` if a kick is already pending. Poll it while the guest's user code runs natively.
    ///
    /// # Errors
    ///
    /// If the eventfd cannot be created.
    pub fn listen(&self) -> io::Result<Option<BorrowedFd<'_>>> {
        let event = match self.wakeup.event.get() {
            Some(event) => event,
            None => {
                // SAFETY: `eventfd` has no preconditions.
                let event = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
                if event < 0 {
                    return Err(io::Error::last_os_error());
                }
                // SAFETY: `eventfd` succeeded, so `event` is an open descriptor without another
                // owner.
                let event = unsafe { OwnedFd::from_raw_fd(event) };
                self.wakeup.event.get_or_init(|| event)
            }
        };
        // `kick` sets its flag and then checks for a listener. With the opposite order here, at
        // least one thread sees the other's store.
        self.wakeup.has_listener.store(true, Ordering::SeqCst);
        if self.kick_flag().load(Ordering::SeqCst) != 0 {
            self.ignore();
            return Ok(None);
        }
        Ok(Some(event.as_fd()))
    }

    /// Sets a callback that runs on the kicking thread if a kick occurs while another thread
    /// [listens](Self::listen).
    ///
    /// The callback is normally used instead of waking the listener, which may be waiting for the
    /// core that runs the guest's user code. `relay` must stop that code, and must be
    /// async-signal-safe.
    pub fn relay(&self, relay: Arc<dyn Fn() + Send + Sync>) {
        let mut slot = (self.wakeup.relay.lock()).unwrap_or_else(PoisonError::into_inner);
        *slot = Some(relay);
    }

    /// Undoes [`listen`](Self::listen), and clears pending kicks.
    pub fn ignore(&self) {
        self.wakeup.has_listener.store(false, Ordering::SeqCst);
        self.clear();
        // Drain the eventfd, so that a late kick does not wake the next listener.
        if self.wakeup.is_signalled.swap(false, Ordering::SeqCst)
            && let Some(event) = self.wakeup.event.get()
        {
            let mut count = 0_u64;
            // SAFETY: eight bytes are written to `count`.
            unsafe { libc::read(event.as_raw_fd(), (&raw mut count).cast(), 8) };
        }
    }

    /// Returns whether a kick is pending.
    #[inline]
    pub(crate) fn is_kicked(&self) -> bool {
        self.kick_flag().load(Ordering::Relaxed) != 0
    }

    /// Clears the pending kick.
    pub(crate) fn clear(&self) {
        self.kick_flag().store(0, Ordering::SeqCst);
    }

    /// Returns the remaining instruction budget, with any kick's bias removed.
    pub(crate) fn remaining_budget(&self) -> i64 {
        let remaining = self.budget().load(Ordering::Relaxed);
        if is_kicked(remaining) {
            remaining + KICK_BIAS
        } else {
            remaining
        }
    }

    /// Returns the address of the header word at `offset`.
    fn word(&self, offset: usize) -> *mut u8 {
        self.view.inner().wrapping_add(SIGNAL_STACK + offset)
    }

    #[inline]
    fn kick_flag(&self) -> &AtomicU64 {
        // SAFETY: the header lies in the view, which `self` keeps alive. Other threads access only
        // this word and the budget, and only atomically.
        unsafe { AtomicU64::from_ptr(self.word(offset_of!(Header, kicked)).cast()) }
    }

    fn budget(&self) -> &AtomicI64 {
        // SAFETY: the header lies in the view, which `self` keeps alive, and other threads only
        // access the budget atomically.
        unsafe { AtomicI64::from_ptr(self.word(offset_of!(Header, budget)).cast()) }
    }
}

fn is_kicked(budget: i64) -> bool {
    budget < -KICK_BIAS / 2
}

impl fmt::Debug for Kicker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kicker").finish_non_exhaustive()
    }
}
