//! Work on a background thread that wakes the event loop when it ends.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, anyhow};
use mio::Waker;

type Job = Box<dyn FnOnce() + Send>;

/// A reusable thread for tasks that are too frequent to spawn a thread for each. Dropping the
/// worker waits for its tasks.
#[derive(Debug)]
pub(super) struct Worker {
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// The stack size of the thread, which matches that of a main thread.
    const STACK_BYTES: usize = 8 << 20;

    pub(super) fn new() -> Result<Self> {
        let (jobs, received) = mpsc::channel::<Job>();
        let builder = thread::Builder::new()
            .name("state".to_owned())
            .stack_size(Self::STACK_BYTES);
        let thread = builder.spawn(|| received.into_iter().for_each(|job| job()))?;
        Ok(Self {
            jobs: Some(jobs),
            thread: Some(thread),
        })
    }

    /// Like [`Task::spawn`], but runs `work` on the worker's thread instead of a new thread.
    pub(super) fn submit<T: Send + 'static>(
        &self,
        waker: &Arc<Waker>,
        work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
    ) -> Result<Task<T>> {
        let (task, job) = Task::new_with_job(waker, work);
        let sent = self.jobs.as_ref().and_then(|jobs| jobs.send(job).ok());
        sent.map(|()| task)
            .context("a background thread has exited")
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.jobs = None;
        let _joined = self.thread.take().map(JoinHandle::join);
    }
}

/// Work on a background thread. Dropping a task cancels and joins it, so that no thread uses a
/// stopped server's files.
#[derive(Debug)]
pub(super) struct Task<T> {
    result: Receiver<Result<T>>,
    cancelled: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Task<T> {
    /// Runs `work` on a new thread. `work` receives a cancellation flag, and should return soon
    /// after that flag is set.
    pub(super) fn spawn(
        waker: &Arc<Waker>,
        work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
    ) -> Result<Self> {
        let (mut task, job) = Self::new_with_job(waker, work);
        task.thread = Some(thread::Builder::new().spawn(job)?);
        Ok(task)
    }

    fn new_with_job(
        waker: &Arc<Waker>,
        work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
    ) -> (Self, Job) {
        let (sender, result) = mpsc::channel();
        let cancelled = Arc::new(AtomicBool::new(false));
        let (flag, waker) = (cancelled.clone(), waker.clone());
        let job: Job = Box::new(move || {
            let result = catch_unwind(AssertUnwindSafe(|| work(&flag)));
            let result = result.unwrap_or_else(|_| Err(anyhow!("a background thread panicked")));
            // Ignore errors, because the server may have stopped.
            let _gone = sender.send(result).is_err() || waker.wake().is_err();
        });
        let task = Self {
            result,
            cancelled,
            thread: None,
        };
        (task, job)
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
        // Ignore the join result, because a panic has already been reported as the task's result.
        let _joined = self.thread.take().map(JoinHandle::join);
    }
}
