//! Tracks whether the VMM uses seccomp, whose filter may forbid our system calls.

use std::sync::atomic::{AtomicBool, Ordering};

/// A thread of the VMM is about to limit its system calls.
static HAS_SECCOMP: AtomicBool = AtomicBool::new(false);

/// Notes that a thread limits its system calls from now on. Native programs need many that a VMM's
/// filter would answer with the end of the VMM.
pub(crate) fn set_enabled() {
    HAS_SECCOMP.store(true, Ordering::Relaxed);
}

/// Whether some thread of the VMM has limited its system calls.
pub(crate) fn has_seccomp() -> bool {
    HAS_SECCOMP.load(Ordering::Relaxed)
}
