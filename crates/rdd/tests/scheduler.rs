//! Tests the scheduler in isolation, one event at a time.

use rdd::internal::scheduler::{
    Action, AttemptId, Event, Failure, Limits, Scheduler, StageId, StagePlan, WorkerId,
};

fn worker_joined(worker: u32, memory_bytes: u64) -> Event {
    Event::WorkerJoined {
        worker: WorkerId(worker),
        slots: 2,
        memory_bytes,
    }
}

fn task_done(attempt: u64, digest: u64) -> Event {
    Event::Done {
        attempt: AttemptId(attempt),
        records: 100,
        digest: Some(digest),
    }
}

fn handle(scheduler: &mut Scheduler, event: Event, now: u64) -> Vec<Action> {
    let mut out = Vec::new();
    scheduler.handle(event, now, &mut out);
    out
}

fn launches(actions: &[Action]) -> Vec<(u64, usize, usize, u32)> {
    let launch = |action: &Action| match action {
        Action::Launch {
            attempt,
            stage,
            partition,
            worker,
            ..
        } => Some((attempt.0, stage.0, *partition, worker.0)),
        _ => None,
    };
    actions.iter().filter_map(launch).collect()
}

/// Returns a plan with a map stage and a reduce stage.
fn plan(maps: usize, reduces: usize) -> Vec<StagePlan> {
    vec![
        StagePlan::new(maps, vec![]),
        StagePlan::new(reduces, vec![StageId(0)]),
    ]
}

#[test]
fn stage_waits_for_all_parent_outputs() {
    let mut scheduler = Scheduler::new(plan(2, 1), Limits::default(), 0);
    assert_eq!(
        launches(&handle(&mut scheduler, worker_joined(0, 0), 0)).len(),
        2
    );
    assert_eq!(launches(&handle(&mut scheduler, task_done(1, 1), 1)), []);
    assert_eq!(
        launches(&handle(&mut scheduler, task_done(2, 2), 2)),
        [(3, 1, 0, 0)]
    );
    let end = handle(&mut scheduler, task_done(3, 3), 3);
    assert_eq!(
        end[1..],
        [
            Action::Commit {
                partition: 0,
                attempt: AttemptId(3)
            },
            Action::JobDone
        ]
    );
    assert_eq!(
        (
            handle(&mut scheduler, task_done(3, 3), 4),
            scheduler.next_deadline()
        ),
        (vec![], None)
    );
}

#[test]
fn shuffle_outputs_are_reused_until_lost() {
    let mut stages = plan(2, 1);
    stages[0].available = vec![Some(WorkerId(1)), Some(WorkerId(1))];
    let mut scheduler = Scheduler::new(stages, Limits::default(), 0);
    assert_eq!(
        launches(&handle(&mut scheduler, worker_joined(0, 0), 0)),
        [(1, 1, 0, 0)]
    );
    let missing = Event::FetchFailed {
        attempt: AttemptId(1),
        stage: StageId(0),
        partition: 1,
    };
    assert_eq!(
        launches(&handle(&mut scheduler, missing, 1)),
        [(2, 0, 1, 0)]
    );
    assert_eq!(
        launches(&handle(&mut scheduler, task_done(2, 0), 2)),
        [(3, 1, 0, 0)]
    );
}

#[test]
fn changed_output_rolls_back_consumers() {
    let mut scheduler = Scheduler::new(
        plan(1, 2),
        Limits {
            backup_percent: 0,
            ..Limits::default()
        },
        0,
    );
    handle(&mut scheduler, worker_joined(0, 0), 0);
    handle(&mut scheduler, worker_joined(1, 0), 0);
    handle(&mut scheduler, task_done(1, 7), 1);
    // One reduce task finishes, and the other fails to fetch the map output.
    handle(&mut scheduler, task_done(2, 8), 2);
    let missing = Event::FetchFailed {
        attempt: AttemptId(3),
        stage: StageId(0),
        partition: 0,
    };
    assert_eq!(launches(&handle(&mut scheduler, missing, 3)).len(), 1);
    let actions = handle(&mut scheduler, task_done(4, 70), 4);
    assert!(actions.contains(&Action::NotDeterministic {
        stage: StageId(0),
        partition: 0
    }));
    assert_eq!(
        launches(&actions)
            .iter()
            .map(|l| (l.1, l.2))
            .collect::<Vec<_>>(),
        [(1, 0), (1, 1)]
    );
    handle(&mut scheduler, task_done(5, 80), 5);
    let end = handle(&mut scheduler, task_done(6, 90), 6);
    assert!(
        end.contains(&Action::Commit {
            partition: 0,
            attempt: AttemptId(5)
        }),
        "not attempt 2: {end:?}"
    );
}

#[test]
fn nondeterministic_job_is_aborted() {
    let mut scheduler = Scheduler::new(
        plan(1, 2),
        Limits {
            rollbacks_max: 0,
            ..Limits::default()
        },
        0,
    );
    handle(&mut scheduler, worker_joined(0, 0), 0);
    handle(&mut scheduler, task_done(1, 7), 1);
    let missing = Event::FetchFailed {
        attempt: AttemptId(2),
        stage: StageId(0),
        partition: 0,
    };
    handle(&mut scheduler, missing, 2);
    let end = handle(&mut scheduler, task_done(4, 70), 3);
    let failure = Failure::Indeterminate {
        stage: StageId(0),
        partition: 0,
    };
    assert_eq!(end.last(), Some(&Action::JobFailed(failure)));
}

#[test]
fn straggler_gets_speculative_copy() {
    let mut scheduler = Scheduler::new(vec![StagePlan::new(4, vec![])], Limits::default(), 0);
    handle(&mut scheduler, worker_joined(0, 0), 0);
    handle(&mut scheduler, worker_joined(1, 0), 0);
    for attempt in 1..=3 {
        handle(&mut scheduler, task_done(attempt, 0), 100_000);
    }
    let progress = |records| Event::Progress {
        attempt: AttemptId(4),
        records,
    };
    // The attempt has read 90 of 100 records in 120 ms. About 13 ms remain, so no backup is needed.
    assert_eq!(launches(&handle(&mut scheduler, progress(90), 120_000)), []);
    let mut slow = scheduler.clone();
    assert_eq!(launches(&handle(&mut slow, Event::Tick, 150_000)), []);
    // This time the attempt reads only 10 records in 120 ms. About 1.1 s remain, so it gets a
    // backup.
    let mut scheduler = Scheduler::new(vec![StagePlan::new(4, vec![])], Limits::default(), 0);
    handle(&mut scheduler, worker_joined(0, 0), 0);
    handle(&mut scheduler, worker_joined(1, 0), 0);
    for attempt in 1..=3 {
        handle(&mut scheduler, task_done(attempt, 0), 100_000);
    }
    let actions = handle(&mut scheduler, progress(10), 120_000);
    assert!(
        matches!(actions[..], [Action::Launch { backup: true, .. }]),
        "{actions:?}"
    );
    let end = handle(&mut scheduler, task_done(5, 0), 220_000);
    assert!(end.iter().any(|action| matches!(
        action,
        Action::Cancel {
            attempt: AttemptId(4),
            ..
        }
    )));
}

#[test]
fn tasks_are_admitted_by_memory_and_the_largest_runs_alone() {
    let mut stage = StagePlan::new(3, vec![]);
    stage.memory_bytes = 60;
    let mut scheduler = Scheduler::new(vec![stage], Limits::default(), 0);
    assert_eq!(
        launches(&handle(&mut scheduler, worker_joined(0, 100), 0)).len(),
        1
    );
    assert_eq!(
        launches(&handle(&mut scheduler, worker_joined(1, 10), 0)).len(),
        1
    );
    assert_eq!(
        launches(&handle(&mut scheduler, worker_joined(2, 200), 0)).len(),
        1
    );
}

#[test]
fn placement_prefers_locality_and_avoids_failed_worker() {
    let mut stages = plan(1, 1);
    stages[0].available = vec![Some(WorkerId(0))];
    stages[1].preferred = vec![vec![WorkerId(2)]];
    let mut scheduler = Scheduler::new(stages, Limits::default(), 0);
    assert_eq!(
        launches(&handle(&mut scheduler, worker_joined(2, 0), 0)),
        [(1, 1, 0, 2)]
    );
    handle(&mut scheduler, worker_joined(1, 0), 0);
    let failed = Event::Failed {
        attempt: AttemptId(1),
        message: "no".to_owned(),
    };
    assert_eq!(launches(&handle(&mut scheduler, failed, 1)), [(2, 1, 0, 1)]);
}

#[test]
fn job_without_workers_times_out() {
    let limits = Limits {
        no_workers_for: 500,
        ..Limits::default()
    };
    let mut scheduler = Scheduler::new(plan(1, 1), limits, 0);
    assert_eq!(handle(&mut scheduler, Event::Tick, 100), []);
    assert_eq!(scheduler.next_deadline(), Some(600));
    assert_eq!(
        handle(&mut scheduler, Event::Tick, 600),
        [Action::JobFailed(Failure::NoWorkers)]
    );
}

/// In every case, each finished task took 100 ms to read 100 records.
#[test]
fn speculation_respects_progress_and_time_thresholds() {
    for (finished, records, now, backups) in [
        (3, 40, 100_000, 0),
        (3, 39, 100_000, 1),
        (2, 39, 100_000, 0),
        (5, 0, 199_999, 0),
        (5, 0, 200_000, 1),
    ] {
        let limits = Limits {
            backup_interval: 0,
            ..Limits::default()
        };
        let mut scheduler = Scheduler::new(vec![StagePlan::new(6, vec![])], limits, 0);
        for worker in 0..3 {
            handle(&mut scheduler, worker_joined(worker, 0), 0);
        }
        for attempt in 1..=finished {
            handle(&mut scheduler, task_done(attempt, 0), 100_000);
        }
        handle(
            &mut scheduler,
            Event::Progress {
                attempt: AttemptId(6),
                records,
            },
            now,
        );
        handle(&mut scheduler, Event::Tick, now);
        assert_eq!(
            scheduler.launched(),
            6 + backups,
            "{finished} {records} {now}"
        );
    }
}

#[test]
fn deadline_exists_only_while_a_backup_is_possible() {
    for (backup_percent, deadline) in [(150, Some(40_000)), (0, None)] {
        let limits = Limits {
            backup_percent,
            ..Limits::default()
        };
        let mut scheduler = Scheduler::new(plan(1, 1), limits, 0);
        handle(&mut scheduler, worker_joined(0, 0), 20_000);
        handle(&mut scheduler, Event::Tick, 39_999);
        assert_eq!(scheduler.next_deadline(), deadline);
    }
}

#[test]
fn repeated_fetch_failures_end_the_job() {
    let mut scheduler = Scheduler::new(plan(1, 1), Limits::default(), 0);
    handle(&mut scheduler, worker_joined(0, 0), 0);
    handle(&mut scheduler, task_done(1, 0), 0);
    for times in 1..=16 {
        // Report a map partition that does not exist, so that only the reduce task is rerun.
        let attempt = AttemptId(scheduler.launched());
        let missing = Event::FetchFailed {
            attempt,
            stage: StageId(0),
            partition: 1,
        };
        let failed = Action::JobFailed(Failure::Fetch {
            stage: StageId(1),
            times,
        });
        assert_eq!(handle(&mut scheduler, missing, 0) == [failed], times == 16);
    }
}
