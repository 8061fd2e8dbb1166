//! Stops a server from another thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mio::Waker;
use parking_lot::Mutex;

/// Stops one server.
#[derive(Clone, Debug, Default)]
pub struct Stopper(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    is_stopped: AtomicBool,
    /// Wakes the event loop. Replaced at each internal restart.
    waker: Mutex<Option<Arc<Waker>>>,
}

impl Stopper {
    /// Asks the server's `run` to return. Once it has, all acknowledged writes are on disk and the
    /// data directory can be reused. The metrics port stays open until the process exits.
    pub fn stop(&self) {
        self.0.is_stopped.store(true, Ordering::SeqCst);
        if let Some(waker) = &*self.0.waker.lock() {
            // Ignore errors, because the server may have stopped already.
            let _gone = waker.wake().is_err();
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.0.is_stopped.load(Ordering::SeqCst)
    }

    pub(super) fn set_waker(&self, waker: Arc<Waker>) {
        *self.0.waker.lock() = Some(waker);
    }
}
