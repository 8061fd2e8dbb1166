//! The worker threads that run jobs.
//!
//! Most jobs take less time than waking a thread. A single thread therefore runs the queued jobs,
//! and notifies the event loop when the queue is empty. The event loop wakes more threads only if
//! jobs keep waiting.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle, Thread};
use std::time::Duration;
use std::{io, mem};

use tokio::time::Instant;

use super::event_loop::{Handle, Input};
use crate::host::{Done, Job};
use crate::replica::catch_panic;

/// The stack size of worker threads, which matches that of a main thread.
const STACK_BYTES: usize = 8 << 20;

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    done: Vec<Done>,
    /// The parked threads. The last one is woken first, because its caches are warm.
    idle: Vec<Thread>,
    is_closed: bool,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_worker_loop(&self, handle: &Handle) {
        let this = thread::current();
        loop {
            let mut state = self.lock();
            // Remove this thread from the idle list, where it is still listed after a spurious
            // wakeup.
            state.idle.retain(|thread| thread.id() != this.id());
            while let Some(job) = state.jobs.pop_front() {
                drop(state);
                let done = match catch_panic(|| Ok(job.run())) {
                    Ok(done) => done,
                    Err(error) => return drop(handle.send(Input::Abort(Some(error)))),
                };
                state = self.lock();
                state.done.push(done);
            }
            if state.is_closed {
                return;
            }
            state.idle.push(this.clone());
            let has_results = !state.done.is_empty();
            drop(state);
            if has_results {
                let _stopped = handle.send(Input::JobsDone);
            }
            thread::park();
        }
    }
}

pub(super) struct Workers {
    queue: Arc<Queue>,
    threads: Vec<JoinHandle<()>>,
    new_jobs: Vec<Job>,
    /// The number of jobs whose results have not been collected yet.
    unfinished: usize,
    woken_at: Instant,
}

impl Workers {
    pub(super) fn new(name: &str, count: usize, handle: &Handle) -> io::Result<Self> {
        let mut workers = Self {
            queue: Arc::default(),
            threads: Vec::new(),
            new_jobs: Vec::new(),
            unfinished: 0,
            woken_at: Instant::now(),
        };
        for _ in 0..count {
            let (queue, handle) = (workers.queue.clone(), handle.clone());
            let builder = thread::Builder::new()
                .name(name.to_owned())
                .stack_size(STACK_BYTES);
            workers
                .threads
                .push(builder.spawn(move || queue.run_worker_loop(&handle))?);
        }
        Ok(workers)
    }

    pub(super) fn push(&mut self, job: Job) {
        self.new_jobs.push(job);
    }

    pub(super) fn take_done(&mut self) -> Vec<Done> {
        let done = mem::take(&mut self.queue.lock().done);
        self.unfinished -= done.len();
        done
    }

    /// Queues the new jobs. Returns whether a job or a result could be stuck behind a slow job, in
    /// which case the caller must call this again after `patience`.
    pub(super) fn dispatch(&mut self, now: Instant, patience: Duration) -> bool {
        let mut state = self.queue.lock();
        let was_empty = state.jobs.is_empty();
        self.unfinished += self.new_jobs.len();
        state.jobs.extend(self.new_jobs.drain(..));
        let (has_jobs, has_results) = (!state.jobs.is_empty(), !state.done.is_empty());
        if has_jobs
            && (was_empty || now >= self.woken_at + patience)
            && let Some(thread) = state.idle.pop()
        {
            drop(state);
            self.woken_at = now;
            thread.unpark();
        }
        self.unfinished > 1 && (has_jobs || has_results)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        *self.queue.lock() = State {
            is_closed: true,
            ..State::default()
        };
        for worker in self.threads.drain(..) {
            worker.thread().unpark();
            drop(worker.join());
        }
    }
}
