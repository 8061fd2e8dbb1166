//! Tests concurrent jobs that share the workers of [`Threads`].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;

use rdd::executor::{Faults, SchedulingMode};
use rdd::{Context, ThreadOptions, Threads};

const TASKS_PER_JOB: usize = 20;

fn shared_executor(sharing: SchedulingMode, faults: Faults) -> Arc<Threads> {
    let options = ThreadOptions {
        faults,
        ..ThreadOptions::default()
    };
    Arc::new(Threads::shared(options, sharing).unwrap())
}

/// Runs a job whose first two tasks wait until all jobs have started, and whose other tasks call
/// `each`. Returns its sum.
fn job(
    context: &Context,
    threads: &Arc<Threads>,
    jobs: usize,
    each: impl Fn() + Send + Sync + 'static,
) -> usize {
    let workers = threads.clone();
    let numbers = context
        .parallelize(0..TASKS_PER_JOB, TASKS_PER_JOB)
        .map(move |number| {
            if number < 2 {
                while workers.jobs_sharing() < jobs {
                    thread::yield_now();
                }
            } else {
                each();
            }
            number
        });
    numbers.collect().unwrap().into_iter().sum()
}

/// Each task waits at a barrier for a task of the other job. The test can finish only if each job
/// always gets one of the two workers.
#[test]
fn concurrent_jobs_share_workers_fairly() {
    let (threads, both) = (
        shared_executor(SchedulingMode::Fair, Faults::default()),
        Arc::new(Barrier::new(2)),
    );
    let context = Context::new(threads.clone(), TASKS_PER_JOB);
    thread::scope(|scope| {
        let start = || {
            let both = both.clone();
            scope.spawn(|| {
                job(&context, &threads, 2, move || {
                    both.wait();
                })
            })
        };
        for running in [start(), start()] {
            assert_eq!(
                running.join().unwrap(),
                TASKS_PER_JOB * (TASKS_PER_JOB - 1) / 2
            );
        }
    });
    assert_eq!(threads.jobs_sharing(), 0);
    let counts = threads.counters();
    assert_eq!((counts.attempts, counts.finished), (40, 40));
}

/// Runs three shuffle jobs and a failing job while a worker is lost, and checks that each worker
/// runs only one task at a time.
#[test]
fn workers_run_one_task_at_a_time() {
    let faults = Faults {
        lose_worker_at: Some(15),
        ..Faults::default()
    };
    for sharing in [SchedulingMode::InOrder, SchedulingMode::Fair] {
        let threads = shared_executor(sharing, faults);
        let (now, peak) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let context = Context::new(threads.clone(), 2);
        thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    let (now, peak) = (now.clone(), peak.clone());
                    let pairs =
                        context
                            .parallelize(0..TASKS_PER_JOB, TASKS_PER_JOB)
                            .map(move |number| {
                                peak.fetch_max(
                                    now.fetch_add(1, Ordering::SeqCst) + 1,
                                    Ordering::SeqCst,
                                );
                                thread::yield_now();
                                now.fetch_sub(1, Ordering::SeqCst);
                                (number % 2, number)
                            });
                    let sums = pairs.reduce_by_key(2, |a, b| a + b);
                    let sums = sums.collect_as_map().unwrap();
                    assert_eq!((sums[&0], sums[&1]), (90, 100));
                });
            }
            scope.spawn(|| {
                let fails = context
                    .parallelize(0..TASKS_PER_JOB, TASKS_PER_JOB)
                    .map(|number| assert!(number < 5, "as it should"));
                fails.collect().unwrap_err();
            });
        });
        assert_eq!(threads.jobs_sharing(), 0);
        // Allow one extra task, because the lost worker's thread may still be finishing its work.
        let peak = peak.load(Ordering::SeqCst);
        assert!((1..=3).contains(&peak), "{peak} tasks at a time");
        assert_eq!(threads.counters().workers_lost, 1);
    }
}
