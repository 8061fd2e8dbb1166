//! Tracks which parallel vCPUs are currently running.
//!
//! A vCPU reads its notifications when a run begins. So, as with an RCU grace period, a
//! notification takes effect once all runs that were in progress have ended.

use std::hint::spin_loop;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use parking_lot::{Mutex, MutexGuard};

use super::kick::Kicker;

/// While waiting for a vCPU, kick it again every `POLLS_PER_KICK` polls, and start yielding after
/// `SPIN_LIMIT` polls.
const POLLS_PER_KICK: u32 = 64;
const SPIN_LIMIT: u32 = 1024;

/// Tracks whether one vCPU is running.
#[derive(Default)]
pub(super) struct RunTracker {
    /// Incremented at the start and at the end of each run, so it is odd during a run.
    count: AtomicU64,
    kicker: Mutex<Option<Kicker>>,
}

impl RunTracker {
    /// Assigns this slot to the vCPU that `kicker` interrupts, or frees it with `None`.
    pub(super) fn set_kicker(&self, kicker: Option<Kicker>) {
        *self.kicker() = kicker;
        if self.count.load(Ordering::SeqCst) % 2 == 1 {
            // A panic dropped the vCPU in the middle of a run.
            self.end();
        }
    }

    pub(super) fn begin(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn end(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends the run that is in progress, if there is one, and waits until it is over.
    pub(super) fn kick_and_wait(&self) {
        let count = self.count.load(Ordering::SeqCst);
        let mut polls = 0;
        // Any change of the counter means that the observed run has ended. The kick is repeated
        // because translated code can overwrite it.
        while count % 2 == 1 && self.count.load(Ordering::SeqCst) == count {
            if polls % POLLS_PER_KICK == 0
                && let Some(kicker) = &*self.kicker()
            {
                kicker.kick();
            }
            polls += 1;
            if polls < SPIN_LIMIT {
                spin_loop();
            } else {
                thread::yield_now();
            }
        }
    }

    fn kicker(&self) -> MutexGuard<'_, Option<Kicker>> {
        self.kicker.lock()
    }
}
