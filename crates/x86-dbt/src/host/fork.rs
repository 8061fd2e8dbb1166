//! Detects `fork`, after which two processes have the same shared mappings and open files.
//!
//! Only the C library's `fork` is seen. `posix_spawn` and `vfork` run no handlers, and cost
//! nothing.

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

static STARTED: AtomicU64 = AtomicU64::new(0);
static FINISHED: AtomicU64 = AtomicU64::new(0);
static DEPTH: AtomicU64 = AtomicU64::new(0);

/// A point in the history of a process, from which later forks can be detected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForkEpoch {
    finished: u64,
    depth: u64,
}

impl ForkEpoch {
    /// Returns the current epoch. Call this before creating the resource that a fork would share.
    ///
    /// # Errors
    ///
    /// If the C library has no memory for the fork handlers.
    pub(crate) fn now() -> io::Result<Self> {
        static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
        // A `Once` could stay locked in a child. Handlers that are registered twice do no harm.
        if !IS_REGISTERED.load(SeqCst) {
            // SAFETY: the handlers only change atomic counters.
            match unsafe { libc::pthread_atfork(Some(prepare), Some(in_parent), Some(in_child)) } {
                0 => IS_REGISTERED.store(true, SeqCst),
                error => return Err(io::Error::from_raw_os_error(error)),
            }
        }
        Ok(Self {
            finished: FINISHED.load(SeqCst),
            depth: DEPTH.load(SeqCst),
        })
    }

    /// Returns whether a fork may have happened since this epoch, in both parent and child.
    #[inline]
    pub(crate) fn has_forked(self) -> bool {
        STARTED.load(SeqCst) != self.finished
    }

    /// Returns whether this epoch was created by an ancestor of the current process.
    pub(crate) fn is_inherited(self) -> bool {
        DEPTH.load(SeqCst) != self.depth
    }
}

extern "C" fn prepare() {
    STARTED.fetch_add(1, SeqCst);
}

extern "C" fn in_parent() {
    FINISHED.fetch_add(1, SeqCst);
}

extern "C" fn in_child() {
    // The forks that other threads have started do not continue in the child.
    FINISHED.store(STARTED.load(SeqCst), SeqCst);
    DEPTH.fetch_add(1, SeqCst);
}
