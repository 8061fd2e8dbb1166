//! Decides which task runs next, using either a single job's scheduler or a pool that several jobs
//! share.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;
use std::time::Duration;

use parking_lot::Mutex;

use super::driver::DriverMessage;
use crate::executor::Clock;
use crate::scheduler::{Action, Event, JobId, Pool, Scheduler, SchedulingMode, WorkerId};

/// How a job's tasks are assigned to workers.
pub(super) enum JobScheduling<'a> {
    /// The job has exclusive use of the workers.
    Exclusive {
        scheduler: Box<Scheduler>,
        clock: Clock,
        thread_of: BTreeMap<WorkerId, usize>,
    },
    /// The job shares the workers with other jobs.
    Shared(&'a PoolMembership<'a>),
}

impl JobScheduling<'_> {
    pub(super) fn exclusive(scheduler: Scheduler) -> Self {
        Self::Exclusive {
            scheduler: Box::new(scheduler),
            clock: Clock::start(),
            thread_of: BTreeMap::new(),
        }
    }

    /// Returns how long to wait for messages before the next tick.
    pub(super) fn tick_timeout(&self) -> Duration {
        match self {
            Self::Exclusive {
                scheduler, clock, ..
            } => clock.tick_timeout(scheduler),
            Self::Shared(_) => Duration::from_secs(1),
        }
    }

    /// Processes an event and returns the resulting actions. A shared pool instead sends the
    /// actions as [`DriverMessage::Action`], which keeps them ordered with the actions that other
    /// jobs cause.
    pub(super) fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        match self {
            Self::Exclusive {
                scheduler, clock, ..
            } => scheduler.handle(event, clock.now(), &mut actions),
            Self::Shared(membership) => membership.handle(event),
        }
        actions
    }

    pub(super) fn add_worker(&mut self, worker: WorkerId, thread: usize) {
        match self {
            Self::Exclusive { thread_of, .. } => thread_of.insert(worker, thread),
            Self::Shared(membership) => membership
                .pool
                .state
                .lock()
                .thread_of
                .insert(worker, thread),
        };
    }

    /// Returns the index of the worker's thread, or `None` if the worker was lost.
    pub(super) fn thread(&self, worker: WorkerId) -> Option<usize> {
        match self {
            Self::Exclusive { thread_of, .. } => thread_of.get(&worker).copied(),
            Self::Shared(membership) => {
                membership.pool.state.lock().thread_of.get(&worker).copied()
            }
        }
    }

    /// Removes the first worker.
    pub(super) fn pop_worker(&mut self) -> Option<(WorkerId, usize)> {
        match self {
            Self::Exclusive { thread_of, .. } => thread_of.pop_first(),
            Self::Shared(membership) => membership.pool.state.lock().thread_of.pop_first(),
        }
    }
}

/// Workers shared by several jobs.
#[derive(Debug)]
pub(super) struct SharedPool {
    state: Mutex<State>,
    clock: Clock,
}

#[derive(Debug)]
struct State {
    pool: Pool,
    drivers: BTreeMap<JobId, Sender<DriverMessage>>,
    thread_of: BTreeMap<WorkerId, usize>,
}

impl SharedPool {
    pub(super) fn new(sharing: SchedulingMode, workers: u32) -> Self {
        let mut pool = Pool::new(sharing);
        // The pool has no jobs yet, so adding workers produces no actions.
        (0..workers).for_each(|worker| pool.add_worker(WorkerId(worker), 1, 0, &mut Vec::new()));
        let thread_of = (0..workers).map(WorkerId).zip(0..).collect();
        Self {
            state: Mutex::new(State {
                pool,
                drivers: BTreeMap::new(),
                thread_of,
            }),
            clock: Clock::start(),
        }
    }

    /// Returns the number of jobs in progress.
    pub(super) fn jobs(&self) -> usize {
        self.state.lock().pool.jobs()
    }

    /// Adds a job to the pool. The job's actions are sent to `driver`.
    pub(super) fn submit(
        &self,
        scheduler: Scheduler,
        driver: Sender<DriverMessage>,
    ) -> PoolMembership<'_> {
        let mut state = self.state.lock();
        let mut actions = Vec::new();
        let job = state.pool.submit(scheduler, self.clock.now(), &mut actions);
        state.drivers.insert(job, driver);
        state.dispatch(actions);
        PoolMembership { pool: self, job }
    }
}

impl State {
    /// Sends each action to its job's driver. The caller holds the pool's lock throughout, which
    /// preserves the order of actions.
    fn dispatch(&self, actions: Vec<(JobId, Action)>) {
        for (job, action) in actions {
            if let Some(driver) = self.drivers.get(&job) {
                // A driver whose job has failed no longer receives actions.
                let _ = driver.send(DriverMessage::Action(action));
            }
        }
    }
}

/// A job's membership in a pool. It must outlive the job's threads, since dropping it frees their
/// slots for other jobs.
pub(super) struct PoolMembership<'a> {
    pool: &'a SharedPool,
    job: JobId,
}

impl PoolMembership<'_> {
    fn handle(&self, event: Event) {
        let mut state = self.pool.state.lock();
        let mut actions = Vec::new();
        let (now, pool) = (self.pool.clock.now(), &mut state.pool);
        match event {
            Event::WorkerJoined { worker, slots, .. } => {
                pool.add_worker(worker, slots, now, &mut actions);
            }
            Event::WorkerLost { worker } => pool.remove_worker(worker, now, &mut actions),
            Event::Tick => pool.tick(now, &mut actions),
            event => pool.handle(self.job, event, now, &mut actions),
        }
        state.dispatch(actions);
    }
}

impl Drop for PoolMembership<'_> {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        let mut actions = Vec::new();
        state.drivers.remove(&self.job);
        let now = self.pool.clock.now();
        state.pool.remove_job(self.job, now, &mut actions);
        state.dispatch(actions);
    }
}
