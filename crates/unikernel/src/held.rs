//! There is one processor, so a lock only needs to prevent preemption: while a value of type
//! [`Held`] exists, the timer does not switch threads. Without the feature `preemptive` it never
//! does, and this costs nothing.

#[cfg(feature = "preemptive")]
use core::sync::atomic::{AtomicU32, Ordering, compiler_fence};

/// While a value exists, no other thread runs unless this one waits.
#[derive(Debug)]
pub(crate) struct Held(());

#[cfg(not(feature = "preemptive"))]
impl Held {
    pub(crate) fn new() -> Self {
        Self(())
    }

    /// Releases the preemption guard that a new thread inherits from the context switch.
    #[cfg(feature = "threads")]
    pub(crate) fn taken_over() {}
}

#[cfg(feature = "preemptive")]
impl Held {
    pub(crate) fn new() -> Self {
        HOLDERS.store(HOLDERS.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        // Without this fence and the one in `drop`, the compiler may move guarded accesses out.
        compiler_fence(Ordering::SeqCst);
        Self(())
    }

    /// Releases the preemption guard that a new thread inherits from the context switch.
    pub(crate) fn taken_over() {
        drop(Self(()));
    }

    /// Whether the timer must not switch threads.
    pub(crate) fn is_any() -> bool {
        HOLDERS.load(Ordering::Relaxed) > 0
    }
}

#[cfg(feature = "preemptive")]
impl Drop for Held {
    fn drop(&mut self) {
        compiler_fence(Ordering::SeqCst);
        HOLDERS.store(HOLDERS.load(Ordering::Relaxed) - 1, Ordering::Relaxed);
    }
}

// Changed by separate loads and stores: an interrupt in between leaves it unchanged.
#[cfg(feature = "preemptive")]
static HOLDERS: AtomicU32 = AtomicU32::new(0);
