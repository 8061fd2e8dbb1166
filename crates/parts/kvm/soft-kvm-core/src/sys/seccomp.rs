//! Tracks whether the VMM uses seccomp, whose filter may forbid our system calls.

use std::sync::atomic::{AtomicBool, Ordering};

/// Set just before any thread of the VMM installs a seccomp filter.
static HAS_SECCOMP: AtomicBool = AtomicBool::new(false);

/// Records that a seccomp filter is about to be installed. Native execution needs many system calls
/// for which the filter would kill the VMM.
pub fn set_enabled() {
    HAS_SECCOMP.store(true, Ordering::Relaxed);
}

/// Whether any thread of the VMM may be under a seccomp filter.
pub fn has_seccomp() -> bool {
    HAS_SECCOMP.load(Ordering::Relaxed)
}
