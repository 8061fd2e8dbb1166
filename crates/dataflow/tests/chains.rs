//! Seeded chains of up to four operators, compared with a sequential model in every runtime.
//!
//! No input is late, and each operator dates its results as early as the documentation allows. A
//! watermark that is not held back far enough therefore loses a record.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use chandy_lamport::{KeyGroups, MemoryStorage};
use dataflow::{
    Continuous, Durable, Generator, Job, Joined, Local, MemoryOutput, MicroBatch, Processes,
    Program, Replicated, Stopper, Stream, Windows,
};

use crate::oracle::{crashing_runtime, lines, pseudo_random, write_debug_line};
use crate::outputs::sorted;
use crate::processes::two_addresses;
use crate::shared_storage::SharedStorage;

/// A time and a value. The value also determines the key.
type Event = (u64, u64);

const EVENTS: u64 = 24;
const DISORDER: u64 = 4;

fn time(event: &Event) -> u64 {
    event.0
}

fn key(event: &Event) -> u64 {
    event.1 % 3
}

fn input_event(seed: u64, n: u64) -> Event {
    let random = pseudo_random(seed, n);
    (2 * n + random % (DISORDER + 1), (random >> 8) % 1_000)
}

/// Makes one value of two, so that a wrong part of a result changes it.
fn combine(first: u64, second: u64) -> u64 {
    pseudo_random(first, second) % 1_000_000
}

#[derive(Clone, Copy, Debug)]
enum Operator {
    Filter,
    Rebalance,
    /// Merges the stream with the input of this seed.
    Union(u64),
    Stateful,
    Window {
        size: u64,
        slide: u64,
    },
    Sessions {
        gap: u64,
    },
    Join(Join),
    /// Emits each record from a timer, with the timer's time or with its own.
    Timer {
        delay: u64,
        keeps_time: bool,
    },
    Cycle,
}

/// A join with the input of the seed `other`.
#[derive(Clone, Copy, Debug)]
struct Join {
    other: u64,
    lower: i64,
    upper: i64,
    is_outer: bool,
    /// Whether the chain's stream is the second one of the join.
    is_swapped: bool,
}

impl Join {
    fn sides<S>(self, own: S, other: S) -> (S, S) {
        if self.is_swapped {
            (other, own)
        } else {
            (own, other)
        }
    }
}

fn joined_event(joined: Joined<Event, Event>) -> Event {
    match joined {
        Joined::Both(left, right) => (left.0.min(right.0), combine(left.1, right.1)),
        Joined::Left(event) | Joined::Right(event) => event,
    }
}

/// The operators of a chain, each with its number of tasks.
#[derive(Debug)]
struct Chain {
    seed: u64,
    operators: Vec<(Operator, u32)>,
}

impl Chain {
    fn new(seed: u64) -> Self {
        let mut state = seed;
        let mut below = |end: u64| seeded_rng::splitmix64(&mut state) % end;
        let mut chain = Self {
            seed,
            operators: Vec::new(),
        };
        for _ in 0..[1, 2, 3, 3, 4, 4, 4, 4][usize::try_from(below(8)).unwrap()] {
            let operator = match below(18) {
                0 => Operator::Filter,
                1 => Operator::Rebalance,
                2 => Operator::Union(below(1_000)),
                3 => Operator::Stateful,
                4 | 5 => Operator::Cycle,
                6..=9 => Operator::Window {
                    size: 1 + below(12),
                    slide: 3 + below(8),
                },
                10..=12 => Operator::Sessions { gap: 1 + below(9) },
                13..=15 => {
                    let lower = below(17).cast_signed() - 12;
                    Operator::Join(Join {
                        other: below(1_000),
                        lower,
                        upper: lower + below(10).cast_signed(),
                        is_outer: below(2) == 0,
                        is_swapped: below(2) == 0,
                    })
                }
                _ => Operator::Timer {
                    delay: below(10),
                    keeps_time: below(2) == 0,
                },
            };
            let tasks = u32::try_from(1 + below(3)).unwrap();
            chain.operators.push((operator, tasks));
        }
        chain
    }

    fn has_cycle(&self) -> bool {
        let mut operators = self.operators.iter();
        operators.any(|(operator, _)| matches!(operator, Operator::Cycle))
    }

    fn job(&self, output: &MemoryOutput) -> Job {
        let program = Program::new(KeyGroups::new(8).expect("allowed"));
        let input = |seed| {
            let event = move |n| input_event(seed, n);
            let open = move |task: u32| Generator::new(task.into(), 2, EVENTS, event);
            let events = program.source("input", 2, 2, open);
            events.event_time(time, DISORDER)
        };
        let mut events = input(self.seed);
        for &(operator, tasks) in &self.operators {
            events = apply(operator, tasks, events, input);
        }
        let output = output.clone();
        let events = events.rebalance("write", 1);
        events.sink(move |_| output.clone(), write_debug_line);
        program.job()
    }

    fn expected(&self) -> Vec<String> {
        let operators = self.operators.iter();
        let events = operators.fold(model_input(self.seed), |events, (operator, _)| {
            model(*operator, events)
        });
        sorted(events.iter().map(|event| format!("{event:?}")))
    }
}

fn apply(
    operator: Operator,
    tasks: u32,
    events: Stream<Event>,
    input: impl Fn(u64) -> Stream<Event>,
) -> Stream<Event> {
    let add = |sum: &mut u64, event: Event| *sum += event.1;
    match operator {
        Operator::Filter => events.filter(|event| event.1 % 4 != 0),
        Operator::Rebalance => events.rebalance("rebalance", tasks),
        Operator::Union(seed) => events.union(input(seed)),
        Operator::Stateful => events.key_by(|event| *event).stateful(
            "repetitions",
            tasks,
            || 0,
            |_, count: &mut u64, (time, value), out| {
                *count += 1;
                out.push((time, combine(value, *count)));
            },
        ),
        Operator::Window { size, slide } => events
            .key_by(key)
            .window(
                "window",
                tasks,
                Windows::sliding(size, slide),
                time,
                || 0,
                add,
            )
            .map(|(key, start, sum)| (start, combine(key, sum))),
        Operator::Sessions { gap } => events
            .key_by(key)
            .sessions(
                "sessions",
                tasks,
                (time, gap),
                || 0,
                add,
                |sum, more| *sum += more,
            )
            .map(|(_, first, last, sum)| (last, combine(first, sum))),
        Operator::Join(join) => {
            let (left, right) = join.sides(events, input(join.other));
            let (left, right) = (left.key_by(key), right.key_by(key));
            let within = join.lower..=join.upper;
            if join.is_outer {
                let all = left.outer_join("join", tasks, right, within, (time, time));
                return all.map(joined_event);
            }
            let pairs = left.join("join", tasks, right, within, (time, time));
            pairs.map(|(left, right)| joined_event(Joined::Both(left, right)))
        }
        Operator::Timer { delay, keeps_time } => {
            let delayed = events.key_by(|event| *event).process(
                "timer",
                tasks,
                || 0,
                move |_, count: &mut u64, event, context| {
                    *count += 1;
                    context.set_timer(event.0 + delay);
                },
                move |&(time, value), count, due, context| {
                    for _ in 0..*count {
                        context.emit((if keeps_time { time } else { due }, value));
                    }
                    context.clear();
                },
            );
            if keeps_time {
                delayed.hold_watermark(delay)
            } else {
                delayed
            }
        }
        Operator::Cycle => events.key_by(key).iterate(
            "cycle",
            tasks,
            || (),
            |_, (), (time, value), again, done| match value % 5 {
                0 => done.push((time, value)),
                _ => again.push((time, value + 1)),
            },
        ),
    }
}

fn model_input(seed: u64) -> Vec<Event> {
    (0..EVENTS).map(|n| input_event(seed, n)).collect()
}

fn model(operator: Operator, mut events: Vec<Event>) -> Vec<Event> {
    let mut results = Vec::new();
    events.sort_by_key(|event| (key(event), *event));
    match operator {
        Operator::Filter => results.extend(events.iter().filter(|event| event.1 % 4 != 0)),
        Operator::Rebalance => results = events,
        Operator::Union(seed) => results = [events, model_input(seed)].concat(),
        Operator::Stateful => {
            for same in events.chunk_by(PartialEq::eq) {
                let numbered = same.iter().zip(1..);
                results.extend(numbered.map(|(event, count)| (event.0, combine(event.1, count))));
            }
        }
        Operator::Window { size, slide } => {
            let mut sums = BTreeMap::new();
            for event in &events {
                for start in (0..=event.0).filter(|t| t % slide == 0 && event.0 < t + size) {
                    *sums.entry((start, key(event))).or_insert(0) += event.1;
                }
            }
            let sums = sums.into_iter();
            results.extend(sums.map(|((start, key), sum)| (start, combine(key, sum))));
        }
        Operator::Sessions { gap } => {
            for session in events.chunk_by(|a, b| key(a) == key(b) && b.0 - a.0 < gap) {
                let sum = session.iter().map(|event| event.1).sum();
                results.push((session[session.len() - 1].0, combine(session[0].0, sum)));
            }
        }
        Operator::Join(join) => {
            let (lefts, rights) = join.sides(events, model_input(join.other));
            let matches = |left: &Event, right: &Event| {
                let distance = right.0.cast_signed() - left.0.cast_signed();
                key(left) == key(right) && (join.lower..=join.upper).contains(&distance)
            };
            for left in &lefts {
                let matching = rights.iter().filter(|right| matches(left, right));
                results.extend(matching.map(|right| joined_event(Joined::Both(*left, *right))));
            }
            if join.is_outer {
                results.extend(
                    lefts
                        .iter()
                        .filter(|l| !rights.iter().any(|r| matches(l, r))),
                );
                results.extend(
                    rights
                        .iter()
                        .filter(|r| !lefts.iter().any(|l| matches(l, r))),
                );
            }
        }
        Operator::Timer { delay, keeps_time } => {
            let shift = if keeps_time { 0 } else { delay };
            results.extend(events.iter().map(|(time, value)| (time + shift, *value)));
        }
        Operator::Cycle => {
            results.extend(
                events
                    .iter()
                    .map(|event| (event.0, event.1.next_multiple_of(5))),
            );
        }
    }
    results
}

/// Calls `run` with the job and the seed of each chain that the runtime accepts.
fn check_chains(count: u64, accepts_cycles: bool, run: impl Fn(&Job, u64)) {
    let chains = (0..count).map(Chain::new);
    for chain in chains.filter(|chain| accepts_cycles || !chain.has_cycle()) {
        let output = MemoryOutput::default();
        run(&chain.job(&output), chain.seed);
        assert_eq!(lines(&[output]), chain.expected(), "{chain:?}");
    }
}

fn through_crashes(count: u64) {
    check_chains(count, true, |job, seed| {
        let local = Local {
            interval: 300,
            crash_one_in: 800,
            crashes_max: 3,
            ..crashing_runtime(seed)
        };
        local.run(job).unwrap();
    });
}

fn on_threads(count: u64) {
    check_chains(count, true, |job, _| {
        let storage = MemoryStorage::default();
        Continuous::new()
            .run(job, storage, &Stopper::default())
            .unwrap();
    });
}

fn on_processes(count: u64) {
    check_chains(count, true, |job, run| {
        let storage = SharedStorage::default();
        let addresses = two_addresses();
        let process = |own| {
            let processes = Processes {
                continuous: Continuous {
                    workers: 1,
                    ..Continuous::new()
                },
                addresses: addresses.clone(),
                own,
                run,
                security: dataflow::Security::default(),
            };
            processes
                .run(job, storage.clone(), &Stopper::default())
                .unwrap();
        };
        thread::scope(|scope| {
            scope.spawn(|| process(1));
            process(0);
        });
    });
}

fn in_micro_batches(count: u64) {
    let batches = MicroBatch {
        context: rdd::Context::local(1).unwrap(),
        interval: Duration::ZERO,
        reads_max: 2,
    };
    check_chains(count, false, |job, _| {
        let mut storage = MemoryStorage::default();
        batches.run(job, &mut storage, &Stopper::default()).unwrap();
    });
}

fn on_replicas(count: u64) {
    check_chains(count, false, |job, _| {
        assert_eq!(Replicated::new().run(job, &[]).unwrap().lost, 0);
    });
}

fn on_stateless_workers(count: u64) {
    check_chains(count, false, |job, _| {
        let storage = SharedStorage::default();
        Durable::new(2)
            .run(job, storage, &Stopper::default())
            .unwrap();
    });
}

/// Declares a short and a long test for each runtime.
macro_rules! tests {
    ($($runtime:ident)*) => {$(
        mod $runtime {
            #[test]
            fn chains_match_the_model() {
                super::$runtime(test_support::sized(40, 150));
            }

            #[test]
            #[ignore = "long test"]
            fn long_chains_match_the_model() {
                super::$runtime(10_000);
            }
        }
    )*};
}

tests!(through_crashes on_threads on_processes in_micro_batches on_replicas on_stateless_workers);
