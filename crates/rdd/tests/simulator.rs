//! Simulates whole jobs on one thread, with seeded timing and faults.
//!
//! Workers die or run slowly, blocks are lost or damaged, and completions arrive twice or late. In
//! every case the result must match eager evaluation, each output must be committed once, and only
//! lost work may be recomputed.
#![expect(
    clippy::cast_possible_truncation,
    reason = "seeded numbers below a small bound"
)]

mod workers;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use rdd::internal::block::Block;
use rdd::internal::lineage::{RddId, ShuffleId};
use rdd::internal::runner::{Job, Runner};
use rdd::internal::scheduler::{Action, AttemptId, Event, Failure, Limits, Scheduler};
use rdd::{Context, JobError, Rdd};

use workers::Workers;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill(u32),
    LoseBlock,
    CorruptBlock,
    Duplicate,
    Delay,
}

#[derive(Clone, Debug, Default)]
struct Script {
    /// The faults to inject, each with the index of the task completion that triggers it.
    faults: Vec<(u64, Fault)>,
    slow_worker: Option<u32>,
    /// Workers in addition to the usual three.
    extra_workers: u32,
    seed: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Outcome {
    completions: u64,
    launched: u64,
    tasks: u64,
    /// The number of extra attempts that are justified. Each lost output, killed attempt, fetch
    /// failure and backup allows one.
    allowed_retries: u64,
    backups: u64,
    ended_at: u64,
    log: Vec<Action>,
}

struct Simulator {
    script: Script,
    outcome: Mutex<Outcome>,
}

impl Runner for Simulator {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        let mut run = Run::new(job, &self.script);
        let result = run.run().map_err(|failure| job.error(failure));
        *self.outcome.lock().expect("one thread") = run.outcome;
        result
    }

    fn forget_shuffle(&self, _: ShuffleId) {}

    fn unpersist(&self, _: RddId) {}
}

struct Run<'a> {
    script: &'a Script,
    scheduler: Scheduler,
    workers: Workers<'a>,
    now: u64,
    random: Lcg,
    /// The pending events, ordered by time and then by insertion order.
    queue: BTreeMap<(u64, u64), QueuedEvent>,
    insertions: u64,
    outcome: Outcome,
}

enum QueuedEvent {
    Finish(AttemptId),
    Deliver(Event),
}

impl<'a> Run<'a> {
    fn new(job: &'a Job, script: &'a Script) -> Self {
        let limits = Limits {
            no_workers_for: 1000,
            backup_interval: 50,
            ..Limits::default()
        };
        let plan = job.plan();
        let tasks = plan.iter().map(|stage| stage.tasks as u64).sum();
        Self {
            script,
            scheduler: Scheduler::new(plan, limits, script.seed),
            workers: Workers::new(job, 1),
            now: 0,
            random: Lcg(script.seed),
            queue: BTreeMap::new(),
            insertions: 0,
            outcome: Outcome {
                tasks,
                ..Outcome::default()
            },
        }
    }

    fn run(&mut self) -> Result<Vec<Block>, Failure> {
        (0..3 + self.script.extra_workers).for_each(|_| self.join());
        while self.workers.result.is_none() {
            let next = self.queue.keys().next().map(|&(at, _)| at);
            if let Some(deadline) = self.scheduler.next_deadline()
                && next.is_none_or(|at| deadline < at)
            {
                self.now = self.now.max(deadline);
                self.handle(Event::Tick);
                continue;
            }
            let ((at, _), queued) = self.queue.pop_first().expect("the job does not hang");
            self.now = self.now.max(at);
            match queued {
                QueuedEvent::Finish(attempt) => self.finish(attempt),
                QueuedEvent::Deliver(event) => self.handle(event),
            }
        }
        self.outcome.launched = self.scheduler.launched();
        self.outcome.ended_at = self.now;
        self.workers.result.take().expect("over")
    }

    fn join(&mut self) {
        let joined = self.workers.add();
        self.handle(joined);
    }

    fn queue(&mut self, after: u64, what: QueuedEvent) {
        self.insertions += 1;
        self.queue.insert((self.now + after, self.insertions), what);
    }

    /// Runs an attempt's task at its simulated finish time, and queues the report.
    fn finish(&mut self, attempt: AttemptId) {
        let Some(index) = self.workers.running.iter().position(|it| it.id == attempt) else {
            return;
        };
        let attempt = self.workers.running.remove(index);
        let due: Vec<Fault> = self
            .script
            .faults
            .iter()
            .filter(|(at, _)| *at == self.outcome.completions)
            .map(|(_, f)| *f)
            .collect();
        self.outcome.completions += 1;
        let event = self.workers.run(&attempt);
        if matches!(event, Event::FetchFailed { .. }) {
            self.outcome.allowed_retries += 1;
        }
        let delay = if due.contains(&Fault::Delay) {
            self.random.below(500)
        } else {
            0
        };
        if due.contains(&Fault::Duplicate) {
            let after = self.random.below(300);
            self.queue(after, QueuedEvent::Deliver(event.clone()));
        }
        self.queue(delay, QueuedEvent::Deliver(event));
        due.into_iter().for_each(|fault| self.inject(fault));
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Kill(which) => {
                let worker = self.workers.alive[which as usize % self.workers.alive.len()];
                let held = self.workers.shuffles.len();
                self.workers.lose(worker);
                self.outcome.allowed_retries += (held - self.workers.shuffles.len()) as u64;
                // Allow a retry of the lost worker's attempt, which is running or has finished but
                // not yet reported.
                self.outcome.allowed_retries += 1;
                self.handle(Event::WorkerLost { worker });
                self.join();
            }
            Fault::LoseBlock => {
                if let Some(key) = self.random_block() {
                    self.workers.shuffles.remove(&key);
                    self.outcome.allowed_retries += 1;
                }
            }
            Fault::CorruptBlock => {
                if let Some(key) = self.random_block() {
                    let pick = self.random.below(1 << 20) as usize;
                    let (attempt, _) = self.workers.shuffles[&key];
                    let blocks = self.workers.outputs.get_mut(&attempt).expect("finished");
                    let count = blocks.len();
                    let block = &mut blocks[pick % count];
                    let at = pick / count % block.len();
                    block[at] ^= 1 << (pick % 8);
                    self.outcome.allowed_retries += 1;
                }
            }
            Fault::Duplicate | Fault::Delay => {}
        }
    }

    fn random_block(&mut self) -> Option<(ShuffleId, usize)> {
        let shuffles = &self.workers.shuffles;
        if shuffles.is_empty() {
            return None;
        }
        let nth = self.random.below(shuffles.len() as u64) as usize;
        shuffles.keys().nth(nth).copied()
    }

    fn handle(&mut self, event: Event) {
        let is_done = matches!(event, Event::Done { .. });
        let mut actions = Vec::new();
        self.scheduler.handle(event, self.now, &mut actions);
        self.outcome.log.extend(actions.iter().cloned());
        for action in actions {
            match action {
                Action::Launch {
                    attempt,
                    worker,
                    backup,
                    ..
                } => {
                    self.outcome.backups += u64::from(backup);
                    self.outcome.allowed_retries += u64::from(backup);
                    let is_slow = self.script.slow_worker == Some(worker.0);
                    let slowdown = if is_slow { 10 } else { 1 };
                    let duration = (90 + self.random.below(20)) * slowdown;
                    self.queue(duration, QueuedEvent::Finish(attempt));
                }
                // The attempt stops shortly after it is cancelled.
                Action::Cancel { attempt, .. } => self.queue(1, QueuedEvent::Finish(attempt)),
                Action::Use { .. } => assert!(is_done, "only what is done is used"),
                _ => {}
            }
            self.workers.perform(action);
        }
    }
}

fn three_stages(context: &Context) -> Rdd<(u64, u64)> {
    let pairs = context.parallelize((0..40u64).map(|n| (n % 11, n)), 3);
    pairs
        .reduce_by_key(3, |a, b| a + b)
        .map(|(k, v)| (v % 4, k + v))
        .reduce_by_key(2, |a, b| a.max(b))
}

fn simulate(
    script: Script,
    make: impl Fn(&Context) -> Rdd<(u64, u64)>,
) -> (Vec<(u64, u64)>, Outcome) {
    let text = format!("{script:?}");
    let simulator = Arc::new(Simulator {
        script,
        outcome: Mutex::default(),
    });
    let context = Context::new(simulator.clone(), 2);
    let mut result = make(&context)
        .collect()
        .unwrap_or_else(|error| panic!("{text}: {error}"));
    result.sort_unstable();
    let outcome = simulator.outcome.lock().expect("one thread").clone();
    assert!(
        outcome.launched <= outcome.tasks + outcome.allowed_retries,
        "{text}: {outcome:?}"
    );
    (result, outcome)
}

#[test]
fn three_stage_job_survives_worker_loss_at_any_event() {
    let (plain, outcome) = simulate(Script::default(), three_stages);
    assert_eq!((outcome.completions, outcome.launched), (8, 8));
    for at in 0..outcome.completions {
        for which in 0..3 {
            let script = Script {
                faults: vec![(at, Fault::Kill(which))],
                ..Script::default()
            };
            assert_eq!(
                simulate(script, three_stages).0,
                plain,
                "worker {which} at {at}"
            );
        }
    }
}

#[test]
#[ignore = "long test"]
fn long_every_pair_of_faults_leaves_results_unchanged() {
    let (plain, outcome) = simulate(Script::default(), three_stages);
    let kinds = [
        Fault::Kill(0),
        Fault::Kill(2),
        Fault::LoseBlock,
        Fault::CorruptBlock,
        Fault::Duplicate,
        Fault::Delay,
    ];
    let moments = 0..outcome.completions + 2;
    for (a, first) in moments.clone().flat_map(|at| kinds.map(|kind| (at, kind))) {
        for (b, second) in moments.clone().flat_map(|at| kinds.map(|kind| (at, kind))) {
            let script = Script {
                faults: vec![(a, first), (b, second)],
                seed: a * 31 + b,
                ..Script::default()
            };
            assert_eq!(simulate(script, three_stages).0, plain);
        }
    }
}

#[test]
fn simulation_is_deterministic() {
    let script = || Script {
        faults: vec![(2, Fault::Kill(1)), (5, Fault::CorruptBlock)],
        seed: 9,
        slow_worker: Some(0),
        ..Script::default()
    };
    assert_eq!(
        simulate(script(), three_stages),
        simulate(script(), three_stages)
    );
}

#[test]
fn straggler_delay_is_bounded() {
    // Each stage has ten tasks per worker, so waiting for the straggler costs at most the remainder
    // of its last task.
    let wide = |context: &Context| {
        let pairs = context.parallelize((0..300u64).map(|n| (n, n)), 30);
        pairs
            .map(|(k, v)| (k % 10, v))
            .reduce_by_key(30, |a, b| a + b)
    };
    let (plain, even) = simulate(Script::default(), wide);
    let (same, slowed) = simulate(
        Script {
            slow_worker: Some(0),
            ..Script::default()
        },
        wide,
    );
    assert_eq!(same, plain);
    assert!(slowed.backups > 0);
    // One of the three workers contributes almost nothing, so the job takes 1.5 times as long, plus
    // the last wave of tasks.
    assert!(
        slowed.ended_at * 10 <= even.ended_at * 18,
        "{} against {}",
        slowed.ended_at,
        even.ended_at
    );
}

#[test]
fn one_straggler_in_ten_delays_job_by_less_than_a_third() {
    // Twenty tasks per worker in each stage.
    let wide = |context: &Context| {
        let pairs = context.parallelize((0..400u64).map(|n| (n, n)), 200);
        pairs
            .map(|(k, v)| (k % 10, v))
            .reduce_by_key(200, |a, b| a + b)
    };
    for seed in 0..test_support::cases(5) {
        let script = |slow_worker| Script {
            slow_worker,
            extra_workers: 7,
            seed,
            ..Script::default()
        };
        let (plain, even) = simulate(script(None), wide);
        let (same, slowed) = simulate(script(Some(0)), wide);
        assert_eq!(same, plain);
        assert!(slowed.backups > 0);
        assert!(
            slowed.ended_at * 10 <= even.ended_at * 13,
            "{} against {}",
            slowed.ended_at,
            even.ended_at
        );
    }
}

#[test]
fn lost_partition_recomputes_only_its_lineage() {
    const PARTITION_COUNT: usize = 8;
    const TASK_DURATION: u64 = 110;
    // Every round shuffles eight partitions across eight workers, so each worker holds an eighth of
    // every round's output.
    let rounds = |k: usize| {
        move |context: &Context| {
            let start = context.parallelize((0..320u64).map(|n| (n, n)), PARTITION_COUNT);
            (0..k).fold(start, |pairs, _| {
                pairs
                    .map(|(key, v)| ((key * 7 + v) % 320, v + 1))
                    .reduce_by_key(PARTITION_COUNT, |a, b| a.max(b))
            })
        }
    };
    let script = |faults| Script {
        faults,
        extra_workers: 5,
        ..Script::default()
    };
    for k in 1..10 {
        let (plain, even) = simulate(script(vec![]), rounds(k));
        for worker in 0..8 {
            // Kill the worker when the first result task finishes. Recovery then needs its lost
            // outputs from every round.
            let at = (k * PARTITION_COUNT) as u64;
            let (same, lost) = simulate(script(vec![(at, Fault::Kill(worker))]), rounds(k));
            assert_eq!(same, plain);
            // The job has `k + 1` stages of eight tasks each. Recovery may take one task's time per
            // stage, plus a margin of 20 %.
            let share = (k as u64 + 1) * TASK_DURATION;
            let extra = lost.ended_at - even.ended_at;
            assert!(extra * 5 <= share * 6, "round {k}: {extra} for {share}");
        }
    }
}

/// `RDD_LINEAGES` sets the number of lineages (use 100,000 for a manual run).
#[test]
fn random_lineages_with_random_faults_give_the_eager_result() {
    let count = std::env::var("RDD_LINEAGES")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(1000u64);
    for seed in 0..count {
        let mut random = Lcg(seed);
        let ops: Vec<u64> = (0..random.below(6)).map(|_| random.below(6 * 4)).collect();
        let values: Vec<(u64, u64)> = (0..random.below(30))
            .map(|_| (random.below(8), random.below(50)))
            .collect();
        let kinds = [
            Fault::Kill(0),
            Fault::Kill(1),
            Fault::LoseBlock,
            Fault::CorruptBlock,
            Fault::Duplicate,
            Fault::Delay,
        ];
        let faults = (0..random.below(4))
            .map(|_| (random.below(20), kinds[random.below(6) as usize]))
            .collect();
        let partitions = 1 + random.below(4) as usize;
        let make = |context: &Context| {
            let start = context.parallelize(values.clone(), partitions);
            ops.iter().fold(start, |rdd, op| apply_to_rdd(&rdd, *op))
        };
        let mut eager = ops
            .iter()
            .fold(values.clone(), |values, op| apply_to_vec(&values, *op));
        eager.sort_unstable();
        let slow_worker = (random.below(3) == 0).then_some(0);
        assert_eq!(
            simulate(
                Script {
                    faults,
                    seed,
                    slow_worker,
                    ..Script::default()
                },
                make
            )
            .0,
            eager,
            "seed {seed}, {ops:?}"
        );
    }
}

struct Lcg(u64);

impl Lcg {
    fn below(&mut self, below: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % below
    }
}

fn apply_to_rdd(rdd: &Rdd<(u64, u64)>, op: u64) -> Rdd<(u64, u64)> {
    let parts = 1 + (op % 4) as usize;
    match op / 4 {
        0 => rdd.map(|(k, v)| ((k * 3 + v) % 8, v)),
        1 => rdd.filter(|(k, v)| (k + v) % 3 != 0),
        2 => rdd.reduce_by_key(parts, |a, b| a + b),
        3 => rdd
            .join(&rdd.reduce_by_key(parts, u64::max), parts)
            .map_values(|(a, b)| a + b),
        4 => rdd.distinct(parts),
        _ => rdd.union(&rdd.repartition(parts)),
    }
}

fn apply_to_vec(values: &[(u64, u64)], op: u64) -> Vec<(u64, u64)> {
    let by_key = |f: fn(u64, u64) -> u64| {
        let mut all = BTreeMap::new();
        for (k, v) in values {
            all.entry(*k)
                .and_modify(|old| *old = f(*old, *v))
                .or_insert(*v);
        }
        all
    };
    match op / 4 {
        0 => values.iter().map(|(k, v)| ((k * 3 + v) % 8, *v)).collect(),
        1 => values
            .iter()
            .filter(|(k, v)| (k + v) % 3 != 0)
            .copied()
            .collect(),
        2 => by_key(|a, b| a + b).into_iter().collect(),
        3 => {
            let greatest = by_key(u64::max);
            values.iter().map(|(k, v)| (*k, v + greatest[k])).collect()
        }
        4 => values
            .iter()
            .copied()
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .collect(),
        _ => [values, values].concat(),
    }
}
