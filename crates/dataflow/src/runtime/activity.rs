//! Lets one thread see that another does not return from a task.
//!
//! No thread can be interrupted, so a run that must end leaves such a thread behind.

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::{Job, TaskError};

/// The task that a thread is calling, if any.
#[derive(Debug)]
pub(super) struct Activity {
    created_at: Instant,
    task: AtomicUsize,
    /// The milliseconds from `created_at` to the start of the call.
    since: AtomicU64,
}

/// A call that has not returned.
#[derive(Clone, Copy, Debug)]
pub(super) struct HungCall {
    task: usize,
    duration: Duration,
}

impl Default for Activity {
    fn default() -> Self {
        Self {
            created_at: Instant::now(),
            task: AtomicUsize::new(NO_TASK),
            since: AtomicU64::new(0),
        }
    }
}

impl Activity {
    /// Runs a call of `task` that begins at `now`.
    pub(super) fn call<R>(&self, task: usize, now: Instant, call: impl FnOnce() -> R) -> R {
        let since = (now - self.created_at).as_millis();
        let since = u64::try_from(since).unwrap_or(u64::MAX);
        self.since.store(since, Ordering::Relaxed);
        self.task.store(task, Ordering::Release);
        let result = call();
        self.task.store(NO_TASK, Ordering::Release);
        result
    }

    /// Returns the current call if it has lasted for `limit`.
    pub(super) fn hung_call(&self, limit: Duration) -> Option<HungCall> {
        // In this order, a call that begins meanwhile only looks shorter.
        let now = self.created_at.elapsed();
        let task = self.task.load(Ordering::Acquire);
        let since = Duration::from_millis(self.since.load(Ordering::Relaxed));
        let duration = now.saturating_sub(since);
        (task != NO_TASK && duration >= limit).then_some(HungCall { task, duration })
    }
}

impl HungCall {
    pub(super) fn into_error(self, job: &Job) -> TaskError {
        let id = job.node(self.task).id;
        let name = &job.descriptors()[id.operator as usize].name;
        let what = format!("running task {} of operator \"{name}\"", id.subtask);
        TaskError::io(what)(io::Error::other(format!(
            "one of its functions, or its source or sink, has not returned for {} s. Give what it \
             waits for a timeout, and restart the process, in which its thread remains",
            self.duration.as_secs()
        )))
    }
}

/// The shortest time that a run waits for a call before it leaves its thread behind.
pub(super) const PATIENCE_MIN: Duration = Duration::from_secs(2);
const NO_TASK: usize = usize::MAX;
