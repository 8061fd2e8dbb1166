//! Shares a vCPU between threads. The thread in `KVM_RUN` holds the vCPU's lock during each run;
//! other threads kick it to get the lock, or to make it check for events.
//!
//! No wakeup is lost: the vCPU thread stores its phase, clears `is_notified`, executes a `SeqCst`
//! fence and then checks for events. A notifier publishes its event, sets `is_notified` and then
//! loads the phase, both `SeqCst`. So either the vCPU thread sees the event, or a notifier sees the
//! phase and kicks it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering, fence};
use std::thread;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use x86_dbt::Kicker;

use crate::devices::irqchip::WakeVcpu;
use crate::vm::run_page::RunPage;
use crate::vm::vcpu::Vcpu;

/// The state of a vCPU thread, which determines how to kick it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ThreadPhase {
    /// In the VMM's code, or between two runs.
    OutsideGuest,
    Running,
    Sleeping,
}

#[derive(Debug)]
pub(crate) struct VcpuHandle {
    vcpu: Mutex<Vcpu>,
    /// Forces the CPU out of guest code.
    kicker: Mutex<Kicker>,
    page: Arc<RunPage>,
    phase: AtomicU8,
    /// The vCPU was notified since its last check for events, so further kicks are redundant.
    is_notified: AtomicBool,
    /// The number of threads that wait in [`Self::lock`].
    waiters: AtomicUsize,
}

impl VcpuHandle {
    pub(crate) fn new(vcpu: Vcpu, page: Arc<RunPage>) -> Self {
        Self {
            kicker: Mutex::new(vcpu.cpu.kicker()),
            vcpu: Mutex::new(vcpu),
            page,
            phase: AtomicU8::new(ThreadPhase::OutsideGuest as u8),
            is_notified: AtomicBool::new(false),
            waiters: AtomicUsize::new(0),
        }
    }

    /// Locks the vCPU, kicking it out of the guest if necessary.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Vcpu> {
        if let Some(vcpu) = self.vcpu.try_lock() {
            return vcpu;
        }
        self.waiters.fetch_add(1, Ordering::SeqCst);
        loop {
            // Kick again after each timeout, because a kick can be lost.
            self.kicker.lock().kick();
            if let Some(vcpu) = self.vcpu.try_lock_for(Duration::from_millis(2)) {
                self.waiters.fetch_sub(1, Ordering::SeqCst);
                return vcpu;
            }
        }
    }

    /// Whether a thread waits in [`Self::lock`].
    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::SeqCst) > 0
    }

    /// Lets each waiting thread take the lock, and then takes it back.
    ///
    /// `bump` alone serves only parked threads. A waiter that shares a host core with the vCPU
    /// yields until its timeout is over, and so is never parked while the vCPU runs.
    pub(crate) fn serve_waiters(&self, vcpu: &mut MutexGuard<'_, Vcpu>) {
        // A thread that takes the lock back after `MutexGuard::unlocked` is not in `waiters`.
        MutexGuard::bump(vcpu);
        if self.has_waiters() {
            MutexGuard::unlocked(vcpu, || {
                while self.has_waiters() {
                    thread::yield_now();
                }
            });
        }
    }

    /// Updates the cached kicker. Call this after replacing the emulated CPU, since each has its
    /// own.
    pub(crate) fn update_kicker(&self, vcpu: &Vcpu) {
        *self.kicker.lock() = vcpu.cpu.kicker();
    }

    /// Sets the phase. The fence in [`Self::begin_event_check`] makes it visible to notifiers.
    pub(crate) fn set_phase(&self, phase: ThreadPhase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Re-enables notifications. Call before checking for events.
    pub(crate) fn begin_event_check(&self) {
        self.is_notified.store(false, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }
}

impl WakeVcpu for VcpuHandle {
    fn notify(&self) {
        if !self.is_notified.swap(true, Ordering::SeqCst) {
            self.kick();
        }
    }

    fn kick(&self) {
        let futex = self.page.futex();
        let phase = self.phase.load(Ordering::SeqCst);
        if phase == ThreadPhase::Running as u8 {
            self.kicker.lock().kick();
        } else if phase == ThreadPhase::Sleeping as u8 {
            futex.wake();
        }
    }
}
