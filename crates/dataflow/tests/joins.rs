//! Tests unions, side outputs and joins against a nested loop over all pairs. Interval joins follow
//! the semantics in Flink's documentation.

use std::time::Duration;

use chandy_lamport::{MemoryStorage, Protocol};
use dataflow::{
    Continuous, Generator, Job, Joined, Local, MemoryOutput, MicroBatch, Program, Replicated,
    Stopper, Stream,
};

use crate::oracle::{crashing_runtime, lines, program, pseudo_random, write_debug_line};

type Event = (u64, u64, u64);

/// Generates `(key, time, sequence number)` events for three keys, up to 12 time units out of
/// order.
fn events(program: &Program, name: &'static str, seed: u64, count: u64) -> Stream<Event> {
    let source = program.source(name, 2, 3, move |task| {
        Generator::new(task.into(), 2, count, move |n| event(seed, n))
    });
    source.event_time(|(_, time, _)| *time, 12)
}

fn event(seed: u64, n: u64) -> Event {
    (
        pseudo_random(seed, n) % 3,
        n + pseudo_random(n, seed) % 12,
        n,
    )
}

pub(crate) fn join_job(outputs: &[MemoryOutput; 2], seed: u64, within: (i64, i64)) -> Job {
    let (outputs, program) = (outputs.clone(), program());
    let orders = events(&program, "orders", seed, 60).key_by(|(key, _, _)| *key);
    let payments = events(&program, "payments", seed + 1, 40).key_by(|(key, _, _)| *key);
    let times = (|one: &Event| one.1, |one: &Event| one.1);
    orders
        .outer_join("pair", 2, payments, within.0..=within.1, times)
        .sink(move |task| outputs[task as usize].clone(), write_debug_line);
    program.job()
}

pub(crate) fn expected_join(seed: u64, (least, most): (i64, i64)) -> Vec<String> {
    let left: Vec<_> = (0..60).map(|n| event(seed, n)).collect();
    let right: Vec<_> = (0..40).map(|n| event(seed + 1, n)).collect();
    let pairs = |l: &Event, r: &Event| {
        let later = r.1.cast_signed() - l.1.cast_signed();
        l.0 == r.0 && (least..=most).contains(&later)
    };
    let mut all = Vec::new();
    for l in &left {
        let partners = right.iter().filter(|r| pairs(l, r));
        all.extend(partners.map(|r| Joined::Both(*l, *r)));
    }
    let alone = left.iter().filter(|l| !right.iter().any(|r| pairs(l, r)));
    all.extend(alone.map(|l| Joined::Left(*l)));
    let alone = right.iter().filter(|r| !left.iter().any(|l| pairs(l, r)));
    all.extend(alone.map(|r| Joined::Right(*r)));
    let mut lines: Vec<_> = all.iter().map(|one| format!("{one:?}")).collect();
    lines.sort();
    lines
}

#[test]
fn join_matches_nested_loop_despite_crashes() {
    let mut crashes = 0;
    let within = [(0, 0), (-5, 10), (3, 6), (-9, -2), (-1_000, 1_000)];
    for (seed, within) in (0..60).zip(within.into_iter().cycle()) {
        let outputs = [MemoryOutput::default(), MemoryOutput::default()];
        let run = crashing_runtime(seed).run(&join_job(&outputs, seed, within));
        crashes += run.unwrap().crashes;
        assert_eq!(lines(&outputs), expected_join(seed, within), "seed {seed}");
    }
    assert!(crashes > 60, "{crashes}");
}

#[test]
fn all_runtimes_join_identically() {
    let (within, expected) = ((-5, 10), expected_join(7, (-5, 10)));
    let outputs = || [MemoryOutput::default(), MemoryOutput::default()];
    let (storage, stopper) = (MemoryStorage::default, Stopper::default());
    let threads = outputs();
    let run = Continuous::new().run(&join_job(&threads, 7, within), storage(), &stopper);
    run.unwrap();
    assert_eq!(lines(&threads), expected);
    let replicas = outputs();
    let run = Replicated::new().run(&join_job(&replicas, 7, within), &[]);
    run.unwrap();
    assert_eq!(lines(&replicas), expected);
    let batches = outputs();
    let small = MicroBatch {
        context: rdd::Context::local(1).unwrap(),
        interval: Duration::ZERO,
        reads_max: 4,
    };
    let run = small.run(&join_job(&batches, 7, within), &mut storage(), &stopper);
    run.unwrap();
    assert_eq!(lines(&batches), expected);
}

/// A record that arrives behind the watermark is emitted as unmatched.
#[test]
fn late_record_is_not_joined() {
    let output = MemoryOutput::default();
    let (sink, program) = (output.clone(), program());
    let left = program
        .source("left", 1, 1, |_| {
            Generator::new(0, 1, 3, |n| if n == 1 { 30 } else { 10 + n / 2 })
        })
        .event_time(|time| *time, 0);
    let right = program
        .source("right", 1, 1, |_| Generator::new(0, 1, 1, |_| 10u64))
        .event_time(|time| *time, 0);
    let times = (|time: &u64| *time, |time: &u64| *time);
    let (left, right) = (left.key_by(|_| 0u8), right.key_by(|_| 0u8));
    left.outer_join("pair", 1, right, 0..=5, times)
        .sink(move |_| sink.clone(), write_debug_line);
    Local::new(Protocol::Aligned, 3)
        .run(&program.job())
        .unwrap();
    let lines = lines(&[output]);
    assert!(lines.contains(&"Both(10, 10)".to_owned()), "{lines:?}");
    assert!(lines.contains(&"Left(11)".to_owned()), "{lines:?}");
    assert_eq!(lines.len(), 3, "{lines:?}");
}

#[test]
fn union_merges_and_fork_duplicates_records() {
    for seed in 0..test_support::sized(4, 30) {
        let outputs = [(); 4].map(|()| MemoryOutput::default());
        let (sinks, program) = (outputs.clone(), program());
        let numbers = |name, tasks: u32, from| {
            program.source(name, tasks, 4, move |task| {
                Generator::new(from + u64::from(task), tasks.into(), from + 50, |n| n)
            })
        };
        let all = numbers("few", 1, 0).union(numbers("many", 3, 100));
        let (all, copy) = all.map(|n| n + 1).fork("copy");
        let (even, odd) = all.split("odd", |n| if n % 2 == 0 { Ok(n) } else { Err(n) });
        let [one, two, three, four] = sinks;
        odd.rebalance("write odd", 1)
            .sink(move |_| one.clone(), write_debug_line);
        // A sink on a union runs in separate tasks, with the parallelism of the first stream.
        even.sink(move |_| two.clone(), write_debug_line);
        // Build a diamond: fork the stream, and merge both branches into the same tasks.
        let (a, b) = copy.rebalance("meet", 1).fork("again");
        let sums = a.union(b).key_by(|n| *n).stateful(
            "twice",
            1,
            || 0,
            |n, count, _, out| {
                *count += 1;
                if *count == 2 {
                    out.push(*n);
                }
            },
        );
        let (sums, rest) = sums.fork("rest");
        sums.sink(move |_| three.clone(), write_debug_line);
        rest.rebalance("write rest", 1)
            .sink(move |_| four.clone(), write_debug_line);
        crashing_runtime(seed).run(&program.job()).unwrap();
        let expected = |has: fn(u64) -> bool| {
            let numbers = (1..=50).chain(101..=150).filter(|n| has(*n));
            let mut lines: Vec<_> = numbers.map(|n| n.to_string()).collect();
            lines.sort();
            lines
        };
        let written = outputs.map(|output| lines(&[output]));
        assert_eq!(written[0], expected(|n| n % 2 == 1), "seed {seed}");
        assert_eq!(written[1], expected(|n| n % 2 == 0), "seed {seed}");
        assert_eq!(written[2], expected(|_| true), "seed {seed}");
        assert_eq!(written[3], expected(|_| true), "seed {seed}");
    }
}
