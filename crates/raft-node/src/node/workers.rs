//! Threads for jobs.
//!
//! Most jobs take less time than waking a thread. So one thread runs the queue, and reports when it
//! is empty. The event loop wakes more only if the queue stays occupied.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, mem};

use tokio::time::Instant;

use super::event_loop::{Handle, Input};
use crate::host::{Done, Job};
use crate::replica::catch_panic;

/// Applications get as much stack as on a main thread.
const STACK_BYTES: usize = 8 << 20;

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    done: Vec<Done>,
    is_closed: bool,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    has_jobs: Condvar,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self, handle: &Handle) {
        loop {
            let state = self
                .has_jobs
                .wait_while(self.lock(), |it| it.jobs.is_empty() && !it.is_closed);
            let mut next = state
                .unwrap_or_else(PoisonError::into_inner)
                .jobs
                .pop_front();
            if next.is_none() {
                return;
            }
            while let Some(job) = next {
                let done = match catch_panic(|| Ok(job.run())) {
                    Ok(done) => done,
                    Err(error) => return drop(handle.send(Input::Abort(Some(error)))),
                };
                let mut state = self.lock();
                state.done.push(done);
                next = state.jobs.pop_front();
            }
            let _stopped = handle.send(Input::JobsDone);
        }
    }
}

pub(super) struct Workers {
    queue: Arc<Queue>,
    threads: Vec<JoinHandle<()>>,
    new_jobs: Vec<Job>,
    /// The jobs whose results were not taken yet.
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
                .push(builder.spawn(move || queue.work(&handle))?);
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

    /// Queues the new jobs. Returns whether a job or a result could wait behind a slow job, so that
    /// this must be called again after `patience`.
    pub(super) fn dispatch(&mut self, now: Instant, patience: Duration) -> bool {
        let mut state = self.queue.lock();
        let was_empty = state.jobs.is_empty();
        self.unfinished += self.new_jobs.len();
        state.jobs.extend(self.new_jobs.drain(..));
        let (has_jobs, has_results) = (!state.jobs.is_empty(), !state.done.is_empty());
        drop(state);
        if has_jobs && (was_empty || now >= self.woken_at + patience) {
            self.woken_at = now;
            self.queue.has_jobs.notify_one();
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
        self.queue.has_jobs.notify_all();
        self.threads
            .drain(..)
            .for_each(|thread| drop(thread.join()));
    }
}
