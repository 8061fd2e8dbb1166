//! Calls a backend at its device's deadline, since the framework has no timer.

use std::sync::{Arc, Once};
use std::task::Waker;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Wakes a waker from a thread of its own, which starts with the first deadline.
pub(super) struct Timer {
    shared: Arc<Shared>,
    start: Once,
}

struct Shared {
    epoch: Instant,
    waker: Waker,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    deadline: Option<u64>,
    /// When the thread next looks at `deadline` by itself. Only an earlier one must interrupt it.
    sleeps_until: Option<u64>,
    is_dropped: bool,
}

impl Timer {
    pub(super) fn new(waker: Waker) -> Self {
        let shared = Shared {
            epoch: Instant::now(),
            waker,
            state: Mutex::default(),
            changed: Condvar::new(),
        };
        Self {
            shared: Arc::new(shared),
            start: Once::new(),
        }
    }

    /// Returns the nanoseconds since the timer was created.
    pub(super) fn now(&self) -> u64 {
        self.shared.now()
    }

    pub(super) fn waker(&self) -> &Waker {
        &self.shared.waker
    }

    /// Replaces the deadline.
    pub(super) fn set(&self, deadline: Option<u64>) {
        let mut state = self.shared.state.lock();
        state.deadline = deadline;
        let Some(deadline) = deadline else {
            return;
        };
        if state.sleeps_until.is_none_or(|until| deadline < until) {
            self.shared.changed.notify_one();
        }
        self.start.call_once(|| {
            let shared = Arc::clone(&self.shared);
            let builder = thread::Builder::new().name("vring-timer".into());
            if let Err(error) = builder.spawn(move || shared.run()) {
                log::error!("cannot start the timer of a device: {error}");
            }
        });
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.shared.state.lock().is_dropped = true;
        self.shared.changed.notify_one();
    }
}

impl Shared {
    fn now(&self) -> u64 {
        let elapsed = self.epoch.elapsed().as_nanos();
        elapsed.try_into().unwrap_or(u64::MAX)
    }

    fn run(&self) {
        let mut state = self.state.lock();
        while !state.is_dropped {
            state.sleeps_until = state.deadline;
            match state.deadline.map(|at| at.saturating_sub(self.now())) {
                None => self.changed.wait(&mut state),
                Some(0) => {
                    state.deadline = None;
                    MutexGuard::unlocked(&mut state, || self.waker.wake_by_ref());
                }
                Some(rest) => _ = (self.changed).wait_for(&mut state, Duration::from_nanos(rest)),
            }
        }
    }
}
