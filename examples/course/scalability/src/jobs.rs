//! Many jobs on the same workers, in simulated time: how long each waits, depending on the
//! scheduling order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use rdd::executor::SchedulingMode;
use rdd::internal::scheduler::{
    Action, AttemptId, Event, JobId, Limits, Pool, Scheduler, StageId, StagePlan, WorkerId,
};

/// Number of jobs. They arrive at a rate that keeps four of five workers busy on average. One of
/// ten jobs has a hundred times as much work as the others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) jobs: u32,
    pub(crate) workers: u32,
}

/// Times of a job, in units of a task's duration.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Job {
    pub(crate) is_long: bool,
    came: u64,
    first_task: u64,
    end: u64,
    /// Duration without the other jobs.
    alone: u64,
    tasks: [usize; 2],
}

impl Job {
    /// Time until the job's first task started.
    pub(crate) fn wait(&self) -> f64 {
        (self.first_task - self.came) as f64 / TASK as f64
    }

    /// Ratio of the job's duration to that without other jobs.
    pub(crate) fn stretch(&self) -> f64 {
        (self.end - self.came) as f64 / self.alone as f64
    }
}

impl Load {
    /// The jobs, the same for every scheduling order.
    fn draw(self) -> Vec<Job> {
        let mut drawn = 1_u64;
        let mut draw = |below: u64| {
            drawn = drawn
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (drawn >> 33) % below
        };
        let workers = u64::from(self.workers);
        let (mut now, mut jobs) = (0, Vec::new());
        for _ in 0..self.jobs {
            let is_long = draw(10) == 0;
            let maps = (1 + draw(8)) * if is_long { 100 } else { 1 };
            let reduces = maps.div_ceil(4);
            let waves = maps.div_ceil(workers) + reduces.div_ceil(workers);
            jobs.push(Job {
                is_long,
                came: now,
                alone: waves * TASK,
                tasks: [maps, reduces].map(|tasks| usize::try_from(tasks).unwrap_or(1)),
                ..Job::default()
            });
            // After an average time in which four of five workers can do this job's work.
            let takes = (maps + reduces) * TASK * 5 / (4 * workers);
            now += draw(2 * takes.max(1));
        }
        jobs
    }

    /// Runs all jobs to the end.
    pub(crate) fn run(self, sharing: SchedulingMode) -> Vec<Job> {
        let mut run = Run {
            jobs: self.draw(),
            pool: Pool::new(sharing),
            ends: BinaryHeap::new(),
            now: 0,
        };
        let mut out = Vec::new();
        for worker in (0..self.workers).map(WorkerId) {
            run.pool.add_worker(worker, 1, 0, &mut out);
        }
        for next in 0..run.jobs.len() {
            run.until(run.jobs[next].came);
            let [maps, reduces] = run.jobs[next].tasks;
            let plan = vec![
                StagePlan::new(maps, Vec::new()),
                StagePlan::new(reduces, vec![StageId(0)]),
            ];
            let scheduler = Scheduler::new(plan, Limits::default(), 0);
            run.pool.submit(scheduler, run.now, &mut out);
            run.obey(&mut out);
        }
        run.until(u64::MAX);
        run.jobs
    }
}

struct Run {
    jobs: Vec<Job>,
    pool: Pool,
    /// When each attempt of each job ends.
    ends: BinaryHeap<Reverse<(u64, JobId, AttemptId)>>,
    now: u64,
}

impl Run {
    fn until(&mut self, time: u64) {
        let mut out = Vec::new();
        while let Some(&Reverse((at, job, attempt))) = self.ends.peek()
            && at <= time
        {
            self.ends.pop();
            self.now = at;
            let event = Event::Done {
                attempt,
                records: 1,
                digest: None,
            };
            self.pool.handle(job, event, at, &mut out);
            self.obey(&mut out);
        }
        if time < u64::MAX {
            self.now = time;
        }
    }

    fn obey(&mut self, actions: &mut Vec<(JobId, Action)>) {
        for (id, action) in actions.drain(..) {
            // Job numbers start at 1.
            let place = usize::try_from(id.0 - 1).expect("few jobs");
            match action {
                Action::Launch { attempt, .. } => {
                    let job = &mut self.jobs[place];
                    if attempt == AttemptId(1) {
                        job.first_task = self.now;
                    }
                    self.ends.push(Reverse((self.now + TASK, id, attempt)));
                }
                Action::JobDone => self.jobs[place].end = self.now,
                Action::JobFailed(failure) => unreachable!("nothing fails here: {failure:?}"),
                _ => {}
            }
        }
    }
}

/// Duration of a task in units of time.
const TASK: u64 = 1_000;
