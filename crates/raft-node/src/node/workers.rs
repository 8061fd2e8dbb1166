//! The worker threads that run jobs.
//!
//! Most jobs take less time than waking a thread. A single thread therefore runs the queued jobs,
//! and notifies the event loop when the queue is empty. The event loop wakes more threads only if
//! jobs keep waiting, and starts extra ones if slow jobs occupy them all.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, JoinHandle, Thread};
use std::time::Duration;
use std::{io, mem};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::event_loop::{Handle, Input};
use crate::host::{Done, Job};
use crate::replica::catch_panic;

/// The stack size of worker threads, which matches that of a main thread.
pub(super) const STACK_BYTES: usize = 8 << 20;
/// How long all threads must be occupied by the same jobs before extra ones are started.
const BLOCKED_TIME: Duration = Duration::from_millis(50);
/// How long an extra thread waits for a job before it ends.
const EXTRA_IDLE_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// Whether a thread has taken a job since the event loop last looked.
    has_advanced: bool,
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
    fn run_worker_loop(&self, handle: &Handle, is_extra: bool) {
        let (this, mut worked_at) = (thread::current(), Instant::now());
        loop {
            let mut state = self.state.lock();
            // Remove this thread from the idle list, where it is still listed after a spurious
            // wakeup.
            state.idle.retain(|thread| thread.id() != this.id());
            let has_work = !state.jobs.is_empty();
            while let Some(job) = state.jobs.pop_front() {
                state.has_advanced = true;
                drop(state);
                let done = match catch_panic(|| Ok(job.run())) {
                    Ok(done) => done,
                    Err(error) => return drop(handle.send(Input::Abort(Some(error)))),
                };
                state = self.state.lock();
                state.done.push(done);
            }
            if is_extra && has_work {
                worked_at = Instant::now();
            }
            if state.is_closed || is_extra && worked_at.elapsed() >= EXTRA_IDLE_TIME {
                return;
            }
            state.idle.push(this.clone());
            let has_results = !state.done.is_empty();
            drop(state);
            if has_results {
                let _stopped = handle.send(Input::Wake);
            }
            match is_extra {
                true => thread::park_timeout(EXTRA_IDLE_TIME),
                false => thread::park(),
            }
        }
    }
}

pub(super) struct Workers {
    name: &'static str,
    /// The number of regular threads, which are started when they are first needed.
    count: usize,
    extra_count: usize,
    handle: Handle,
    queue: Arc<Queue>,
    threads: Vec<JoinHandle<()>>,
    new_jobs: Vec<Job>,
    /// The number of jobs whose results have not been collected yet.
    unfinished: usize,
    woken_at: Instant,
    /// When the queue last was empty or advanced.
    advanced_at: Instant,
}

impl Workers {
    pub(super) fn new(
        name: &'static str,
        count: usize,
        extra_count: usize,
        handle: &Handle,
    ) -> io::Result<Self> {
        let mut workers = Self {
            name,
            count,
            extra_count,
            handle: handle.clone(),
            queue: Arc::default(),
            threads: Vec::new(),
            new_jobs: Vec::new(),
            unfinished: 0,
            woken_at: Instant::now(),
            advanced_at: Instant::now(),
        };
        workers.start_thread()?;
        Ok(workers)
    }

    fn start_thread(&mut self) -> io::Result<()> {
        let (queue, handle) = (self.queue.clone(), self.handle.clone());
        let is_extra = self.threads.len() >= self.count;
        let builder = thread::Builder::new()
            .name(self.name.to_owned())
            .stack_size(STACK_BYTES);
        let thread = builder.spawn(move || queue.run_worker_loop(&handle, is_extra))?;
        self.threads.push(thread);
        Ok(())
    }

    /// Starts threads for `waiting` jobs that no idle thread can take.
    fn grow(&mut self, now: Instant, waiting: usize) {
        let mut wanted = usize::from(self.threads.len() < self.count);
        if wanted == 0 && now >= self.advanced_at + BLOCKED_TIME {
            self.threads.retain(|thread| !thread.is_finished());
            let room = self.count.saturating_add(self.extra_count) - self.threads.len();
            (wanted, self.advanced_at) = (waiting.min(self.count).min(room), now);
        }
        if let Err(error) = (0..wanted).try_for_each(|_| self.start_thread()) {
            log::warn!("cannot start another thread, so jobs wait for the running ones: {error}");
            (self.count, self.extra_count) = (self.threads.len(), 0);
        }
    }

    /// Lets the pool be dropped without waiting for jobs that hang.
    pub(super) fn detach(&mut self) {
        self.queue.state.lock().is_closed = true;
        self.threads.drain(..).for_each(|it| it.thread().unpark());
    }

    pub(super) fn push(&mut self, job: Job) {
        self.new_jobs.push(job);
    }

    pub(super) fn take_done(&mut self) -> Vec<Done> {
        if self.unfinished == 0 {
            return Vec::new();
        }
        let done = mem::take(&mut self.queue.state.lock().done);
        self.unfinished -= done.len();
        done
    }

    /// Queues the new jobs. Returns whether a job or a result could be stuck behind a slow job, in
    /// which case the caller must call this again after `patience`.
    pub(super) fn dispatch(&mut self, now: Instant, patience: Duration) -> bool {
        if self.unfinished == 0 && self.new_jobs.is_empty() {
            return false;
        }
        let mut state = self.queue.state.lock();
        let was_empty = state.jobs.is_empty();
        if mem::take(&mut state.has_advanced) || was_empty {
            self.advanced_at = now;
        }
        let was_unused = self.unfinished == 0;
        self.unfinished += self.new_jobs.len();
        state.jobs.extend(self.new_jobs.drain(..));
        let (waiting, has_results) = (state.jobs.len(), !state.done.is_empty());
        let has_jobs = waiting > 0;
        if has_jobs && (was_empty || now >= self.woken_at + patience) {
            let idle = state.idle.pop();
            drop(state);
            self.woken_at = now;
            match idle {
                Some(thread) => thread.unpark(),
                // A thread without a job is about to look at the queue.
                None if was_unused => {}
                None => self.grow(now, waiting),
            }
        }
        self.unfinished > 1 && (has_jobs || has_results)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        *self.queue.state.lock() = State {
            is_closed: true,
            ..State::default()
        };
        for worker in self.threads.drain(..) {
            worker.thread().unpark();
            drop(worker.join());
        }
    }
}
