//! Preemption control.
//!
//! With a single CPU, a lock only needs to prevent preemption. The timer does not switch threads
//! while a [`PreemptGuard`] exists. Without the `preemptive` feature the timer never switches
//! threads, and the guard costs nothing.

#[cfg(feature = "preemptive")]
use core::sync::atomic::{AtomicU32, Ordering, compiler_fence};

/// Disables preemption until dropped. Guards can be nested.
#[derive(Debug)]
pub(crate) struct PreemptGuard(());

#[cfg(not(feature = "preemptive"))]
impl PreemptGuard {
    pub(crate) fn new() -> Self {
        Self(())
    }

    /// Releases the preemption guard that a new thread inherits from the context switch.
    #[cfg(feature = "threads")]
    pub(crate) fn release_inherited() {}
}

#[cfg(feature = "preemptive")]
impl PreemptGuard {
    pub(crate) fn new() -> Self {
        PREEMPT_COUNT.store(PREEMPT_COUNT.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        // This fence and the fence in `drop` keep the compiler from moving memory accesses out of
        // the critical section.
        compiler_fence(Ordering::SeqCst);
        Self(())
    }

    /// Releases the preemption guard that a new thread inherits from the context switch.
    pub(crate) fn release_inherited() {
        drop(Self(()));
    }

    /// Returns whether preemption is currently disabled.
    pub(crate) fn is_preemption_disabled() -> bool {
        PREEMPT_COUNT.load(Ordering::Relaxed) > 0
    }
}

#[cfg(feature = "preemptive")]
impl Drop for PreemptGuard {
    fn drop(&mut self) {
        compiler_fence(Ordering::SeqCst);
        PREEMPT_COUNT.store(PREEMPT_COUNT.load(Ordering::Relaxed) - 1, Ordering::Relaxed);
    }
}

// The number of live `PreemptGuard`s. Updates need no atomic read-modify-write, because interrupt
// handlers restore the count before returning.
#[cfg(feature = "preemptive")]
static PREEMPT_COUNT: AtomicU32 = AtomicU32::new(0);
