//! Which processors are in the middle of a run, for those that run in parallel.
//!
//! A processor notices another one's notifications when its next run begins. So a notification has
//! arrived once every run is over that was in progress when it was sent.

use std::hint::spin_loop;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use super::kick::Kicker;

/// Number of times to poll another vCPU between two kicks, and before the thread yields.
const LOOKS: u32 = 64;
const PATIENCE: u32 = 1024;

/// Tracks whether one vCPU is running.
#[derive(Default)]
pub(super) struct Runs {
    /// Twice the number of runs; odd during a run.
    count: AtomicU64,
    kicker: Mutex<Option<Kicker>>,
}

impl Runs {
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
    pub(super) fn pass(&self) {
        let count = self.count.load(Ordering::SeqCst);
        let mut looks = 0;
        while count % 2 == 1 && self.count.load(Ordering::SeqCst) == count {
            if looks % LOOKS == 0
                && let Some(kicker) = &*self.kicker()
            {
                kicker.kick();
            }
            looks += 1;
            if looks < PATIENCE {
                spin_loop();
            } else {
                thread::yield_now();
            }
        }
    }

    fn kicker(&self) -> MutexGuard<'_, Option<Kicker>> {
        self.kicker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
