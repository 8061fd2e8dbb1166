//! A cluster of simulated workers. The input orders their reports, and chooses the faults.

use arbitrary::{Result, Unstructured};
use rdd::JobError;
use rdd::executor::SchedulingMode;
use rdd::internal::block::Block;
use rdd::internal::runner::Job;
use rdd::internal::scheduler::{Action, Event, Failure, JobId, Limits, Pool, Scheduler, WorkerId};

use super::workers::Workers;
use crate::Reached;
use crate::damage::one_in;

const SLOTS: usize = 2;

enum Driver {
    Alone(Box<Scheduler>),
    Pooled(Pool, JobId),
}

struct Cluster<'a> {
    reached: &'a mut Reached,
    driver: Driver,
    limits: Limits,
    now: u64,
    workers: Workers<'a>,
    /// Reports that may arrive again, or from a lost worker.
    late_reports: Vec<Event>,
    task_failures: u32,
    fetch_failures: u32,
    /// Some digests differ, as if tasks were not deterministic.
    has_other_digests: bool,
}

pub(super) fn run(
    job: &Job,
    u: &mut Unstructured<'_>,
    reached: &mut Reached,
) -> Result<Result<Vec<Block>, JobError>> {
    let limits = Limits {
        failures_max: u.int_in_range(1..=4)?,
        no_workers_for: 200,
        backup_interval: 50,
        ..Limits::default()
    };
    let scheduler = Scheduler::new(job.plan(), limits, u.arbitrary::<u8>()?.into());
    let driver = if one_in(u, 4)? {
        let mut pool = Pool::new(*u.choose(&[SchedulingMode::Fair, SchedulingMode::InOrder])?);
        let id = pool.submit(scheduler, 0, &mut Vec::new());
        Driver::Pooled(pool, id)
    } else {
        Driver::Alone(Box::new(scheduler))
    };
    let mut workers = Workers::new(job, SLOTS);
    if one_in(u, 8)? {
        workers.table_bytes = u.int_in_range(1..=16)?;
    }
    let mut cluster = Cluster {
        reached,
        driver,
        limits,
        now: 0,
        workers,
        late_reports: Vec::new(),
        task_failures: 0,
        fetch_failures: 0,
        has_other_digests: one_in(u, 4)?,
    };
    (0..3).for_each(|_| cluster.add_worker());
    // There are no faults after the end of the input.
    for _ in 0..u.len() + 1000 {
        if let Some(result) = cluster.workers.result {
            return Ok(result.map_err(|failure| job.error(failure)));
        }
        cluster.step(u)?;
    }
    panic!("the job does not end");
}

impl Cluster<'_> {
    fn step(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        self.now += u.int_in_range(1..=100)?;
        let workers = &mut self.workers;
        match u.int_in_range(0..=15_u8)? {
            9 => self.add_worker(),
            10 | 11 if !workers.alive.is_empty() => {
                let worker = *u.choose(&workers.alive)?;
                self.lose_worker(worker);
            }
            12 if !workers.shuffles.is_empty() => {
                let (attempt, _) = u.choose_iter(workers.shuffles.values())?;
                let block = u.choose_iter(workers.outputs.get_mut(attempt).expect("finished"))?;
                block.truncate(u.int_in_range(0..=block.len())?);
            }
            13 if !self.late_reports.is_empty() => {
                self.handle(u.choose(&self.late_reports)?.clone());
            }
            14 if !workers.running.is_empty() => self.handle(Event::Progress {
                attempt: u.choose(&self.workers.running)?.id,
                records: u.int_in_range(0..=10)?,
            }),
            15 => {
                let deadline = match &self.driver {
                    Driver::Alone(scheduler) => scheduler.next_deadline(),
                    Driver::Pooled(pool, _) => pool.next_deadline(),
                };
                self.now = self.now.max(deadline.unwrap_or(0));
                self.handle(Event::Tick);
            }
            _ if workers.alive.is_empty() => self.add_worker(),
            _ => self.finish_attempt(u)?,
        }
        Ok(())
    }

    fn add_worker(&mut self) {
        let joined = self.workers.add();
        self.handle(joined);
    }

    fn lose_worker(&mut self, worker: WorkerId) {
        for attempt in self.workers.lose(worker) {
            self.late_reports.push(Event::Done {
                attempt: attempt.id,
                records: 10,
                digest: None,
            });
        }
        self.reached.add("worker lost", true);
        self.handle(Event::WorkerLost { worker });
    }

    fn finish_attempt(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let running = &mut self.workers.running;
        assert!(
            !running.is_empty(),
            "all workers are idle, but the job is not over"
        );
        let attempt = running.remove(u.choose_index(running.len())?);
        let mut event = if one_in(u, 12)? {
            self.task_failures += 1;
            Event::Failed {
                attempt: attempt.id,
                message: "injected".into(),
            }
        } else {
            self.workers.run(&attempt)
        };
        match &mut event {
            Event::Done {
                digest: Some(digest),
                ..
            } if self.has_other_digests => {
                *digest ^= u64::from(u.arbitrary::<bool>()?);
            }
            Event::FetchFailed { .. } => {
                self.fetch_failures += 1;
                self.reached.add("fetch failed", true);
            }
            _ => {}
        }
        self.late_reports.push(event.clone());
        self.handle(event);
        Ok(())
    }

    fn handle(&mut self, event: Event) {
        let (now, mut actions) = (self.now, Vec::new());
        match &mut self.driver {
            Driver::Alone(scheduler) => scheduler.handle(event, now, &mut actions),
            Driver::Pooled(pool, job) => {
                let mut out = Vec::new();
                match event {
                    Event::WorkerJoined { worker, slots, .. } => {
                        pool.add_worker(worker, slots, now, &mut out);
                    }
                    Event::WorkerLost { worker } => pool.remove_worker(worker, now, &mut out),
                    Event::Tick => pool.tick(now, &mut out),
                    event => pool.handle(*job, event, now, &mut out),
                }
                actions.extend(out.into_iter().map(|(_, action)| action));
            }
        }
        for action in actions {
            self.perform(action);
        }
    }

    fn perform(&mut self, action: Action) {
        match &action {
            Action::Launch { backup, .. } => self.reached.add("backup launched", *backup),
            // The attempt finishes before it notices.
            Action::Cancel { .. } => return,
            Action::NotDeterministic { .. } if self.has_other_digests => return,
            Action::JobFailed(failure) => {
                let is_justified = match failure {
                    Failure::Task { .. } => self.task_failures >= self.limits.failures_max,
                    Failure::Fetch { .. } => self.fetch_failures >= self.limits.fetch_failures_max,
                    Failure::Indeterminate { .. } => self.has_other_digests,
                    Failure::NoWorkers => self.workers.alive.is_empty(),
                };
                assert!(is_justified, "{failure:?}");
            }
            _ => {}
        }
        self.workers.perform(action);
    }
}
