//! Two threads, of which one drives the node's runtime and runs short jobs itself.
//!
//! Handing a job to a worker wakes two threads, which costs more than a small write of the log. So
//! the driving thread leaves the runtime, runs the job, and returns. If the job takes too long, the
//! other thread takes the runtime over, and heartbeats continue even while a disk hangs. Further
//! jobs of that kind then go to the workers for a while.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Runtime;

use super::event_loop::{Handle, Input};
use super::workers::STACK_BYTES;
use crate::NodeError;
use crate::host::{Done, Job, JobKind};
use crate::replica::catch_panic;

/// A job that runs for one or two of these intervals loses the runtime.
const WATCH_INTERVAL: Duration = Duration::from_millis(10);
/// The longest jobs that are worth keeping packets waiting. Commands wait for the log anyway.
const LOG_TIME_MAX: Duration = Duration::from_millis(10);
const BATCH_TIME_MAX: Duration = Duration::from_millis(1);
/// After two longer jobs in a row, their kind goes to the workers for this many times as long, up
/// to a limit. A single one may only have been preempted.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A read should not wait for a sync, so the log goes to its worker for this long after one.
const PAUSE_AFTER_READ: Duration = Duration::from_millis(100);

struct Finished {
    done: Result<Done, NodeError>,
    kind: JobKind,
    time: Duration,
}

/// Decides whether the driving thread runs the jobs of one kind.
struct Pace {
    time_max: Duration,
    last_time: Duration,
    paused_until: Instant,
}

impl Pace {
    fn new(time_max: Duration) -> Self {
        Self {
            time_max,
            last_time: Duration::ZERO,
            paused_until: Instant::now(),
        }
    }

    fn record(&mut self, now: Instant, time: Duration) {
        let shorter = mem::replace(&mut self.last_time, time).min(time);
        if shorter > self.time_max {
            self.paused_until = now + PAUSE_MAX.min(shorter * PAUSE_FACTOR);
        }
    }
}

#[derive(Default)]
struct State {
    job: Option<Job>,
    finished: Option<Finished>,
    /// Makes the driving thread leave the runtime.
    waker: Option<Waker>,
    /// Counts the jobs that have begun, and the takeovers.
    turn: u64,
    /// Whether the driving thread is in a job.
    is_running: bool,
    has_standby: bool,
    is_standby_asleep: bool,
    is_closed: bool,
}

struct Shared {
    state: Mutex<State>,
    standby: Condvar,
    watch_interval: Duration,
    /// A thread in a job that hangs must not keep the runtime alive.
    runtime: Weak<Runtime>,
    handle: Handle,
}

impl Shared {
    /// Drives the runtime and runs jobs. Returns `false` if the node ends, and `true` if the other
    /// thread has taken over.
    fn drive(&self) -> bool {
        while let Some((job, turn)) = self.drive_until_job() {
            let kind = job.kind();
            let started = Instant::now();
            let done = catch_panic(|| Ok(job.run()));
            let time = started.elapsed();
            let mut state = self.state.lock();
            state.finished = Some(Finished { done, kind, time });
            let was_replaced = state.turn != turn;
            state.is_running = false;
            drop(state);
            let _stopped = self.handle.send(Input::Wake);
            if was_replaced {
                return true;
            }
        }
        false
    }

    fn drive_until_job(&self) -> Option<(Job, u64)> {
        self.runtime.upgrade()?.block_on(poll_fn(|context| {
            let mut state = self.state.lock();
            if state.is_closed {
                return Poll::Ready(None);
            }
            let Some(job) = state.job.take() else {
                state.waker = Some(context.waker().clone());
                return Poll::Pending;
            };
            state.turn += 1;
            state.is_running = true;
            if state.is_standby_asleep {
                self.standby.notify_one();
            }
            Poll::Ready(Some((job, state.turn)))
        }))
    }

    /// Waits until a job takes too long. Returns `false` if the node ends first.
    fn stand_by(&self) -> bool {
        let mut state = self.state.lock();
        state.has_standby = true;
        while !state.is_closed {
            let turn = state.turn;
            self.standby.wait_for(&mut state, self.watch_interval);
            if state.turn != turn || state.is_closed {
                continue;
            }
            if state.is_running {
                state.turn += 1;
                state.is_running = false;
                state.has_standby = false;
                return true;
            }
            state.is_standby_asleep = true;
            self.standby.wait(&mut state);
            state.is_standby_asleep = false;
        }
        false
    }
}

pub(super) struct Runners {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    log: Pace,
    batches: Pace,
    /// Whether a job was taken, and its result has not been collected yet.
    has_job: bool,
}

impl Runners {
    pub(super) fn start(
        runtime: &Arc<Runtime>,
        handle: &Handle,
        election_timeout: Duration,
    ) -> io::Result<Self> {
        let mut runners = Self {
            shared: Arc::new(Shared {
                state: Mutex::default(),
                standby: Condvar::new(),
                watch_interval: WATCH_INTERVAL.min(election_timeout / 10),
                runtime: Arc::downgrade(runtime),
                handle: handle.clone(),
            }),
            threads: Vec::new(),
            log: Pace::new(LOG_TIME_MAX),
            batches: Pace::new(BATCH_TIME_MAX),
            has_job: false,
        };
        for drives_first in [true, false] {
            let shared = runners.shared.clone();
            let run = move || {
                let mut may_drive = drives_first || shared.stand_by();
                while may_drive {
                    may_drive = shared.drive() && shared.stand_by();
                }
            };
            let builder = thread::Builder::new().name("raft".to_owned());
            runners
                .threads
                .push(builder.stack_size(STACK_BYTES).spawn(run)?);
        }
        Ok(runners)
    }

    /// Takes one of `jobs`, if the driving thread should run it. A single batch comes before the
    /// log, because its replies must not wait for a sync. Several batches share a worker's wakeup.
    pub(super) fn take_one(&mut self, now: Instant, jobs: &mut Vec<Job>) {
        if jobs.is_empty() || self.has_job {
            return;
        }
        let is_batch = |job: &Job| job.kind() == JobKind::StateMachine;
        let has_one_batch = jobs.iter().filter(|job| is_batch(job)).count() == 1;
        let place = if has_one_batch && now >= self.batches.paused_until {
            jobs.iter().position(is_batch)
        } else if now >= self.log.paused_until {
            jobs.iter().position(|job| job.kind() == JobKind::Log)
        } else {
            None
        };
        let mut state = self.shared.state.lock();
        if let Some(place) = place.filter(|_| state.has_standby) {
            state.job = Some(jobs.remove(place));
            state.waker.take().into_iter().for_each(Waker::wake);
            self.has_job = true;
        }
    }

    pub(super) fn record_read(&mut self, now: Instant) {
        self.log.paused_until = self.log.paused_until.max(now + PAUSE_AFTER_READ);
    }

    pub(super) fn take_done(&mut self, now: Instant) -> Option<Result<Done, NodeError>> {
        if !self.has_job {
            return None;
        }
        let Finished { done, kind, time } = self.shared.state.lock().finished.take()?;
        self.has_job = false;
        match kind {
            JobKind::Log => self.log.record(now, time),
            _ => self.batches.record(now, time),
        }
        Some(done)
    }

    /// Lets this be dropped without waiting for a job that hangs.
    pub(super) fn detach(&mut self) {
        self.threads.clear();
    }

    /// Ends both threads. The runtime stands still afterwards.
    pub(super) fn stop(&mut self) {
        let mut state = self.shared.state.lock();
        state.is_closed = true;
        state.waker.take().into_iter().for_each(Waker::wake);
        drop(state);
        self.shared.standby.notify_all();
        for thread in self.threads.drain(..) {
            let _reported_by_the_hook = thread.join();
        }
    }
}

impl Drop for Runners {
    fn drop(&mut self) {
        // A panic of the event loop drops this on one of the two threads, which cannot join itself.
        let current = thread::current().id();
        self.threads.retain(|it| it.thread().id() != current);
        self.stop();
    }
}
