//! A processor as the threads of its VMM share it. The thread in `KVM_RUN` has its lock during each
//! run; others ask for it with a kick, or wake the thread while the processor is halted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering, fence};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use x86_dbt::Kicker;

use crate::vm::run_page::RunPage;
use crate::vm::vcpu::Vcpu;

/// What the thread of a processor is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ThreadPhase {
    /// With its VMM, or between two runs.
    OutsideGuest,
    Running,
    Sleeping,
}

#[derive(Debug)]
pub(crate) struct VcpuHandle {
    vcpu: Mutex<Vcpu>,
    /// Ends runs of the processor.
    kicker: Mutex<Kicker>,
    page: Arc<RunPage>,
    phase: AtomicU8,
    /// It was told that there is an event, and has not looked since.
    is_notified: AtomicBool,
}

impl VcpuHandle {
    pub(crate) fn new(vcpu: Vcpu, page: Arc<RunPage>) -> Self {
        Self {
            kicker: Mutex::new(vcpu.cpu.kicker()),
            vcpu: Mutex::new(vcpu),
            page,
            phase: AtomicU8::new(ThreadPhase::OutsideGuest as u8),
            is_notified: AtomicBool::new(false),
        }
    }

    /// The processor, once it is not in the middle of a run.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Vcpu> {
        let mut vcpu = self.vcpu.try_lock();
        loop {
            if let Some(vcpu) = vcpu {
                return vcpu;
            }
            // A kick can be lost.
            self.kicker.lock().kick();
            vcpu = self.vcpu.try_lock_for(Duration::from_millis(2));
        }
    }

    /// Must follow each change of the processor for another one.
    pub(crate) fn update_kicker(&self, vcpu: &Vcpu) {
        *self.kicker.lock() = vcpu.cpu.kicker();
    }

    /// Other threads see a new phase after [`looks`](Self::looks) at the latest.
    pub(crate) fn set_phase(&self, phase: ThreadPhase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Must come before the thread looks for events.
    pub(crate) fn begin_event_check(&self) {
        self.is_notified.store(false, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Tells the thread that there is an event, unless it knows.
    pub(crate) fn notify(&self) {
        if !self.is_notified.swap(true, Ordering::SeqCst) {
            self.kick();
        }
    }

    /// Has the thread look for events and timers.
    pub(crate) fn kick(&self) {
        let futex = self.page.futex();
        let phase = self.phase.load(Ordering::SeqCst);
        if phase == ThreadPhase::Running as u8 {
            self.kicker.lock().kick();
        } else if phase == ThreadPhase::Sleeping as u8 {
            futex.wake();
        }
    }
}
