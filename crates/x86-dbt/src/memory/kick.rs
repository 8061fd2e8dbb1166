//! Ends a run from another thread.

use std::fmt;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use super::layout::{Header, SIGNAL_STACK};
use crate::arena::Mapping;

/// Subtracted from the budget of translated code, which then ends at its next check. Budgets are
/// smaller, and the low 32 bits stay intact.
const KICK: i64 = 1 << 62;

/// Ends the [run](crate::Cpu::resume) of a processor from another thread: the current one soon, or
/// the next one at once.
///
/// Usually the processor executes a few more instructions, and at most about a million. Repeat
/// the kick if that is too late.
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
    /// The first view of the processor's frame; all views share the header.
    view: Arc<Mapping>,
    bell: Arc<KickEvent>,
}

/// Becomes readable when the processor is kicked, while a thread listens.
#[derive(Default)]
struct KickEvent {
    event: OnceLock<OwnedFd>,
    is_heard: AtomicBool,
    /// The eventfd may be readable.
    has_rung: AtomicBool,
    /// Called instead of writing to the eventfd.
    relay: Mutex<Option<Relay>>,
}

type Relay = Arc<dyn Fn() + Send + Sync>;

impl KickEvent {
    /// May be called by handlers of signals, so it does not wait for the lock.
    fn ring(&self, event: &OwnedFd) {
        if let Ok(Some(relay)) = self.relay.try_lock().as_deref() {
            return relay();
        }
        let one = 1_u64;
        // SAFETY: eight bytes are read from `one`.
        unsafe { libc::write(event.as_raw_fd(), (&raw const one).cast(), 8) };
        self.has_rung.store(true, Ordering::SeqCst);
    }
}

impl Kicker {
    pub(super) fn new(view: Arc<Mapping>) -> Self {
        Self {
            view,
            bell: Arc::default(),
        }
    }

    /// Ends the run.
    pub fn kick(&self) {
        self.kicked().store(1, Ordering::SeqCst);
        if self.bell.is_heard.load(Ordering::SeqCst)
            && let Some(event) = self.bell.event.get()
        {
            return self.bell.ring(event);
        }
        let budget = self.budget();
        let mut left = budget.load(Ordering::SeqCst);
        // Translated code decrements the budget without a lock: it may undo the kick, but the
        // instruction count stays exact.
        while !is_kicked(left) {
            let swap =
                budget.compare_exchange_weak(left, left - KICK, Ordering::SeqCst, Ordering::SeqCst);
            match swap {
                Ok(_) => return,
                Err(now) => left = now,
            }
        }
    }

    /// An eventfd that kicks make readable until [`ignore`](Self::ignore) is called: for a thread
    /// that waits while user code of the processor runs elsewhere. `None` if there was a kick
    /// already.
    ///
    /// # Errors
    ///
    /// When the host refuses the descriptor.
    pub fn listen(&self) -> io::Result<Option<BorrowedFd<'_>>> {
        let event = match self.bell.event.get() {
            Some(event) => event,
            None => {
                // SAFETY: a new descriptor, which nothing else has.
                let event = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
                if event < 0 {
                    return Err(io::Error::last_os_error());
                }
                // SAFETY: `eventfd` succeeded, so `event` is an open descriptor without another
                // owner.
                let event = unsafe { OwnedFd::from_raw_fd(event) };
                self.bell.event.get_or_init(|| event)
            }
        };
        self.bell.is_heard.store(true, Ordering::SeqCst);
        if self.kicked().load(Ordering::SeqCst) != 0 {
            self.ignore();
            return Ok(None);
        }
        Ok(Some(event.as_fd()))
    }

    /// Has kicks call `relay` on the kicking thread while a thread [listens](Self::listen), usually
    /// instead of waking that thread: it may share its core with the user code, and have to wait
    /// for it. `relay` must stop that code, and be safe in handlers of signals.
    pub fn relay(&self, relay: Arc<dyn Fn() + Send + Sync>) {
        let mut place = (self.bell.relay.lock()).unwrap_or_else(PoisonError::into_inner);
        *place = Some(relay);
    }

    /// Undoes [`listen`](Self::listen), and clears pending kicks.
    pub fn ignore(&self) {
        self.bell.is_heard.store(false, Ordering::SeqCst);
        self.answer();
        // Also drains a kick that arrived too late to be seen, so that it does not wake the next
        // listener.
        if self.bell.has_rung.swap(false, Ordering::SeqCst)
            && let Some(event) = self.bell.event.get()
        {
            let mut count = 0_u64;
            // SAFETY: eight bytes are written to `count`.
            unsafe { libc::read(event.as_raw_fd(), (&raw mut count).cast(), 8) };
        }
    }

    /// Whether a kick is pending.
    #[inline]
    pub(crate) fn is_kicked(&self) -> bool {
        self.kicked().load(Ordering::Relaxed) != 0
    }

    /// Clears the pending kick.
    pub(crate) fn answer(&self) {
        self.kicked().store(0, Ordering::SeqCst);
    }

    /// The instructions that are left to translated code, without the kick.
    pub(crate) fn take_budget(&self) -> i64 {
        let left = self.budget().load(Ordering::Relaxed);
        if is_kicked(left) { left + KICK } else { left }
    }

    /// The address of a word of the header, by its offset there.
    fn word(&self, offset: usize) -> *mut u8 {
        self.view.inner().wrapping_add(SIGNAL_STACK + offset)
    }

    #[inline]
    fn kicked(&self) -> &AtomicU64 {
        // SAFETY: the header lies in the view, which `self` keeps, and other threads only reach
        // this word and the budget, as atomics.
        unsafe { AtomicU64::from_ptr(self.word(offset_of!(Header, kicked)).cast()) }
    }

    fn budget(&self) -> &AtomicI64 {
        // SAFETY: the header lies in the view, which `self` keeps alive, and other threads only
        // access the budget atomically.
        unsafe { AtomicI64::from_ptr(self.word(offset_of!(Header, budget)).cast()) }
    }
}

fn is_kicked(budget: i64) -> bool {
    budget < -KICK / 2
}

impl fmt::Debug for Kicker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kicker").finish_non_exhaustive()
    }
}
