//! A thread that enforces a stub's time limit, so that its VMM can wait without `ppoll`.
//!
//! `ppoll` would start and cancel a timer for each stop. Consecutive entries mostly have the same
//! deadline, the guest's next tick, so this thread rarely wakes.

use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::stubs::process::Remote;
use crate::stubs::stub::BLOCKED_SIGNAL_CPU_TIME;

/// The maximum delay with which an expired time limit may be noticed.
const SLACK: Duration = Duration::from_micros(200);
/// The interval for checking a stub that should have stopped.
const STEP: Duration = Duration::from_millis(4);

#[derive(Debug)]
pub(crate) struct Watchdog(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    entry: Option<Entry>,
    /// The time at which the watchdog thread will next wake up if it is not notified.
    wakes_at: Option<Instant>,
    is_dropped: bool,
}

#[derive(Debug)]
struct Entry {
    deadline: Instant,
    /// The remaining grace period. It is counted down in steps, so that a frozen VMM does not use
    /// it up.
    grace: Duration,
    is_signalled: bool,
    /// The stub's user-mode CPU time at the first check after it was signalled.
    computed: Option<Duration>,
}

impl Watchdog {
    /// Starts the thread. Returns `None` if the VMM must poll instead.
    pub(crate) fn start(process: Remote) -> Option<Self> {
        static IS_SUPPORTED: LazyLock<bool> = LazyLock::new(receive_returns_on_exit);
        let shared = IS_SUPPORTED.then(Arc::<Shared>::default)?;
        let watchdog = Self(Arc::clone(&shared));
        let builder = thread::Builder::new().name("watchdog".into());
        builder.spawn(move || shared.run_watchdog(&process)).ok()?;
        Some(watchdog)
    }

    /// Signals the stub at `deadline`, and kills it if it does not stop within `grace`.
    pub(crate) fn arm(&self, deadline: Instant, grace: Duration) {
        let mut state = self.0.state.lock();
        state.entry = Some(Entry {
            deadline,
            grace,
            is_signalled: false,
            computed: None,
        });
        if state.wakes_at.is_none_or(|at| at > deadline + SLACK) {
            state.wakes_at = Some(deadline);
            drop(state);
            self.0.changed.notify_one();
        }
    }

    pub(crate) fn disarm(&self) {
        self.0.state.lock().entry = None;
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.0.state.lock().is_dropped = true;
        self.0.changed.notify_one();
    }
}

impl Shared {
    fn run_watchdog(&self, process: &Remote) {
        let mut state = self.state.lock();
        while !state.is_dropped {
            let now = Instant::now();
            state.wakes_at = match &mut state.entry {
                Some(entry) => Some(entry.enforce_deadline(process, now)),
                // While no guest code is running, keep the wake-up time, because the next entry
                // will probably have the same deadline.
                None => state.wakes_at.filter(|&at| at > now),
            };
            let time = state.wakes_at.map_or(Duration::MAX, |at| at - now);
            self.changed.wait_for(&mut state, time);
        }
    }
}

impl Entry {
    /// Signals or kills the stub if a deadline has passed, and returns the time of the next check.
    fn enforce_deadline(&mut self, process: &Remote, now: Instant) -> Instant {
        if now < self.deadline {
            return self.deadline;
        }
        if std::mem::replace(&mut self.is_signalled, true) {
            let time = process.user_time();
            self.grace = self.grace.saturating_sub(STEP);
            if time > *self.computed.get_or_insert(time) + BLOCKED_SIGNAL_CPU_TIME
                || self.grace.is_zero()
            {
                process.signal(libc::SIGKILL);
            }
        } else {
            process.signal(libc::SIGALRM);
        }
        self.deadline = now + STEP;
        self.deadline
    }
}

/// Whether `SECCOMP_IOCTL_NOTIF_RECV` returns when the process exits. On older hosts it blocks
/// forever.
fn receive_returns_on_exit() -> bool {
    // SAFETY: plain data, for which zeros are valid.
    let mut names: libc::utsname = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes to `names` and keeps no pointer to it. A failure leaves it empty.
    unsafe { libc::uname(&raw mut names) };
    let release = names.release.map(i8::cast_unsigned);
    let mut numbers = release
        .split(|byte| !byte.is_ascii_digit())
        .map_while(|digits| str::from_utf8(digits).ok()?.parse::<u32>().ok());
    numbers.next().zip(numbers.next()) >= Some((6, 12))
}
