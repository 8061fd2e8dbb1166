//! Work on a background thread that wakes the event loop when it ends.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, anyhow};
use mio::Waker;

/// Dropping a task cancels and joins it, so that no thread uses a stopped server's files.
#[derive(Debug)]
pub(super) struct Task<T> {
    result: Receiver<Result<T>>,
    cancelled: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Task<T> {
    /// Starts `work`, which should return soon after its argument is set.
    pub(super) fn spawn(
        waker: &Arc<Waker>,
        work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
    ) -> Result<Self> {
        let (sender, result) = mpsc::channel();
        let cancelled = Arc::new(AtomicBool::new(false));
        let (flag, waker) = (cancelled.clone(), waker.clone());
        let run: Box<dyn FnOnce() + Send> = Box::new(move || {
            let result = catch_unwind(AssertUnwindSafe(|| work(&flag)));
            let result = result.unwrap_or_else(|_| Err(anyhow!("a background thread panicked")));
            // The server may have stopped.
            let _gone = sender.send(result).is_err() || waker.wake().is_err();
        });
        let thread = Some(thread::Builder::new().spawn(run)?);
        Ok(Self {
            result,
            cancelled,
            thread,
        })
    }

    /// Returns the result once, if the work has ended.
    pub(super) fn poll(&self) -> Option<Result<T>> {
        self.result.try_recv().ok()
    }

    pub(super) fn wait(self) -> Result<T> {
        self.result
            .recv()
            .context("a background thread has exited")?
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
        // A panic has already become the result.
        let _joined = self.thread.take().map(JoinHandle::join);
    }
}
