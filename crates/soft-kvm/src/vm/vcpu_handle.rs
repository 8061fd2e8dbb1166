//! A processor as the threads of its VMM share it. The thread in `KVM_RUN` has its lock during each
//! run; others ask for it with a kick, or wake the thread while the processor is halted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering, fence};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use x86_dbt::Kicker;

use crate::vm::run_page::RunPage;
use crate::vm::vcpu::Guest;

/// What the thread of a processor is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Phase {
    /// With its VMM, or between two runs.
    Away,
    Runs,
    Sleeps,
}

#[derive(Debug)]
pub(crate) struct Seat {
    guest: Mutex<Guest>,
    /// Ends runs of the processor.
    kicker: Mutex<Kicker>,
    page: Arc<RunPage>,
    phase: AtomicU8,
    /// It was told that there is an event, and has not looked since.
    is_called: AtomicBool,
}

impl Seat {
    pub(crate) fn new(guest: Guest, page: Arc<RunPage>) -> Self {
        Self {
            kicker: Mutex::new(guest.cpu.kicker()),
            guest: Mutex::new(guest),
            page,
            phase: AtomicU8::new(Phase::Away as u8),
            is_called: AtomicBool::new(false),
        }
    }

    /// The processor, once it is not in the middle of a run.
    pub(crate) fn guest(&self) -> MutexGuard<'_, Guest> {
        let mut guest = self.guest.try_lock();
        loop {
            if let Some(guest) = guest {
                return guest;
            }
            // A kick can be lost.
            self.kicker.lock().kick();
            guest = self.guest.try_lock_for(Duration::from_millis(2));
        }
    }

    /// Must follow each change of the processor for another one.
    pub(crate) fn is_renewed(&self, guest: &Guest) {
        *self.kicker.lock() = guest.cpu.kicker();
    }

    /// Other threads see a new phase after [`looks`](Self::looks) at the latest.
    pub(crate) fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Must come before the thread looks for events.
    pub(crate) fn looks(&self) {
        self.is_called.store(false, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Tells the thread that there is an event, unless it knows.
    pub(crate) fn call(&self) {
        if !self.is_called.swap(true, Ordering::SeqCst) {
            self.look_again();
        }
    }

    /// Has the thread look for events and timers.
    pub(crate) fn look_again(&self) {
        let bed = self.page.bed();
        let phase = self.phase.load(Ordering::SeqCst);
        if phase == Phase::Runs as u8 {
            self.kicker.lock().kick();
        } else if phase == Phase::Sleeps as u8 {
            bed.wake();
        }
    }
}
