//! Simulates jobs that share workers, using virtual time.

use std::collections::{BTreeMap, BTreeSet};

use rdd::executor::SchedulingMode;
use rdd::internal::scheduler::{
    Action, AttemptId, Event, Failure, JobId, Limits, Pool, Scheduler, StageId, StagePlan, WorkerId,
};

/// A job's submission time and the task counts of its two stages. The second stage depends on the
/// first, and is omitted if its count is 0.
#[derive(Clone, Copy)]
struct JobSpec {
    at: u64,
    stages: [usize; 2],
}

/// Simulates the jobs, and returns their start and end times. Each task takes 10 time units, and
/// each worker has two slots.
fn run(
    sharing: SchedulingMode,
    workers: u32,
    jobs: &[JobSpec],
    lose: Option<(u64, u32)>,
) -> Vec<(u64, u64)> {
    let (mut pool, mut out) = (Pool::new(sharing), Vec::new());
    (0..workers).for_each(|worker| pool.add_worker(WorkerId(worker), 2, 0, &mut out));
    let mut ends: BTreeSet<(u64, JobId, AttemptId)> = BTreeSet::new();
    let mut on: BTreeMap<(JobId, AttemptId), WorkerId> = BTreeMap::new();
    let mut times = vec![(u64::MAX, u64::MAX); jobs.len()];
    let (mut submitted, mut lose) = (0, lose);
    for now in 0..1_000_000 {
        while jobs.get(submitted).is_some_and(|job| job.at == now) {
            let [first, second] = jobs[submitted].stages;
            let mut plan = vec![StagePlan::new(first, Vec::new())];
            if second > 0 {
                plan.push(StagePlan::new(second, vec![StageId(0)]));
            }
            pool.submit(Scheduler::new(plan, Limits::default(), 0), now, &mut out);
            submitted += 1;
        }
        if let Some((_, worker)) = lose.take_if(|(at, _)| *at == now) {
            ends.retain(|(_, job, attempt)| on[&(*job, *attempt)] != WorkerId(worker));
            on.retain(|_, at| *at != WorkerId(worker));
            pool.remove_worker(WorkerId(worker), now, &mut out);
        }
        while let Some(&(at, job, attempt)) = ends.first().filter(|(at, ..)| *at <= now) {
            ends.remove(&(at, job, attempt));
            on.remove(&(job, attempt));
            let event = Event::Done {
                attempt,
                records: 1,
                digest: None,
            };
            pool.handle(job, event, now, &mut out);
        }
        for (job, action) in out.drain(..) {
            let times = &mut times[usize::try_from(job.0).unwrap() - 1];
            match action {
                Action::Launch {
                    attempt, worker, ..
                } => {
                    times.0 = times.0.min(now);
                    ends.insert((now + 10, job, attempt));
                    on.insert((job, attempt), worker);
                    let here = on.values().filter(|at| **at == worker).count();
                    assert!(here <= 2, "{here} tasks on a worker with two slots");
                }
                Action::JobDone => times.1 = now,
                Action::JobFailed(failure) => panic!("{failure:?}"),
                _ => {}
            }
        }
        if submitted == jobs.len() && pool.jobs() == 0 {
            return times;
        }
    }
    panic!("no end: {times:?}");
}

const LONG_JOB: JobSpec = JobSpec {
    at: 0,
    stages: [20, 0],
};
const SHORT_JOB: JobSpec = JobSpec {
    at: 5,
    stages: [1, 0],
};

#[test]
fn fifo_delays_short_job_but_fair_does_not() {
    // The long job's 20 tasks take 100 time units on two slots.
    let in_order = run(SchedulingMode::InOrder, 1, &[LONG_JOB, SHORT_JOB], None);
    assert_eq!(in_order, [(0, 100), (100, 110)]);
    let fair = run(SchedulingMode::Fair, 1, &[LONG_JOB, SHORT_JOB], None);
    assert_eq!(fair, [(0, 110), (10, 20)]);
}

#[test]
fn later_job_uses_idle_slots() {
    let first = JobSpec {
        at: 0,
        stages: [3, 1],
    };
    let second = JobSpec {
        at: 0,
        stages: [2, 0],
    };
    // The first job leaves one slot idle from time 10. Its second stage, which starts at time 20,
    // also needs only one slot.
    let times = run(SchedulingMode::InOrder, 1, &[first, second], None);
    assert_eq!(times, [(0, 30), (10, 30)]);
}

#[test]
fn worker_loss_reruns_only_its_tasks() {
    for sharing in [SchedulingMode::InOrder, SchedulingMode::Fair] {
        let times = run(sharing, 3, &[LONG_JOB, SHORT_JOB], Some((15, 1)));
        // There are 21 tasks, two of which are restarted. Six slots are available until time 15,
        // and four after that.
        assert_eq!(times[0].1.max(times[1].1), 50, "{sharing:?} {times:?}");
    }
}

#[test]
fn many_jobs_keep_all_slots_busy() {
    let jobs: Vec<_> = (0..test_support::sized(400, 2_000_u64))
        .map(|job| JobSpec {
            at: job,
            stages: [usize::try_from(job * 7 % 5).unwrap() + 1, 1],
        })
        .collect();
    let tasks: usize = jobs.iter().map(|job| job.stages[0] + job.stages[1]).sum();
    for sharing in [SchedulingMode::InOrder, SchedulingMode::Fair] {
        let times = run(sharing, 10, &jobs, None);
        let last = times.iter().map(|(_, end)| *end).max().unwrap();
        let least = u64::try_from(tasks).unwrap() * 10 / 20;
        assert!((least..least + 30).contains(&last), "{last} for {least}");
    }
}

#[test]
fn withdrawn_job_frees_its_slots_and_jobs_without_workers_time_out() {
    let (mut pool, mut out) = (Pool::new(SchedulingMode::Fair), Vec::new());
    pool.add_worker(WorkerId(0), 2, 0, &mut out);
    let scheduler = Scheduler::new(vec![StagePlan::new(9, vec![])], Limits::default(), 0);
    let [first, second] = [0, 0].map(|now| pool.submit(scheduler.clone(), now, &mut out));
    assert_eq!((pool.jobs(), pool.next_deadline()), (2, None));
    for _ in 0..2 {
        pool.remove_job(first, 1, &mut out);
    }
    let launched: Vec<_> = out.drain(..).map(|(job, _)| job).collect();
    assert_eq!(launched, [first, first, second, second]);
    pool.remove_worker(WorkerId(0), 5, &mut out);
    assert_eq!(pool.next_deadline(), Some(10_000_005));
    pool.tick(10_000_005, &mut out);
    assert_eq!(out, [(second, Action::JobFailed(Failure::NoWorkers))]);
}

#[test]
fn fair_sharing_counts_running_tasks_not_finished_ones() {
    let (mut pool, mut out) = (Pool::new(SchedulingMode::Fair), Vec::new());
    let scheduler = Scheduler::new(vec![StagePlan::new(9, vec![])], Limits::default(), 0);
    let [_, second] = [0, 0].map(|now| pool.submit(scheduler.clone(), now, &mut out));
    pool.add_worker(WorkerId(0), 2, 0, &mut out);
    let done = Event::Done {
        attempt: AttemptId(1),
        records: 0,
        digest: None,
    };
    pool.handle(second, done, 1, &mut out);
    assert!(matches!(out.pop(), Some((job, Action::Launch { .. })) if job == second));
}
