//! Per-CPU state that all threads share: the FS base and the timer.

use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::interrupts::set_timer;
use crate::processor::write_msr;
use crate::shared::Shared;
use crate::time::Instant;

/// Sets the FS base, which points to the thread-local storage of the program's current thread.
pub(super) fn set_thread_base(base: usize) {
    if LOADED_BASE.swap(base, Ordering::Relaxed) != base {
        // SAFETY: the kernel's own code does not use FS.
        unsafe { write_msr(FS_BASE, base as u64) };
    }
}

/// Sets the time at which the processor's timer interrupts the program; `None` for never.
pub(super) fn interrupt_at(time: Option<Instant>) {
    INTERRUPTIBLE.store(time.is_some(), Ordering::Relaxed);
    INTERRUPT_AT.with(|at| *at = time);
    rearm_timer();
}

/// Rearms the timer, which the scheduler may have reprogrammed while idle.
pub(super) fn rearm_timer() {
    if is_timer_armed()
        && let Some(time) = INTERRUPT_AT.with(|at| *at)
    {
        set_timer(time);
    }
}

/// Returns whether a timer is armed that will interrupt the program.
pub(super) fn is_timer_armed() -> bool {
    INTERRUPTIBLE.load(Ordering::Relaxed)
}

/// Whether interrupts are enabled while the program runs.
pub(super) static INTERRUPTIBLE: AtomicBool = AtomicBool::new(false);
static INTERRUPT_AT: Shared<Option<Instant>> = Shared::new(None);
/// The current value of the FS base MSR, cached to avoid redundant writes.
static LOADED_BASE: AtomicUsize = AtomicUsize::new(0);
/// The MSR with the FS base. SDM volume 4, table 2-2.
const FS_BASE: u32 = 0xc000_0100;
