//! Runs programs under every snapshot protocol with random crashes, and checks that their output
//! matches a sequential computation exactly.

use std::collections::BTreeMap;

use chandy_lamport::{MemoryStorage, Protocol};
use dataflow::{Generator, Job, Local, LocalOutcome, MemoryOutput, Windows};

use crate::oracle::{count_by_key, expected_collatz, lines, program, write_debug_line};

const PROTOCOLS: [Protocol; 4] = [
    Protocol::AlignedCyclic,
    Protocol::Unaligned,
    Protocol::AlignedWithTimeout { timeout: 10 },
    Protocol::StopTheWorld,
];

fn word_id(n: u64) -> u64 {
    n * n % 17
}

/// Builds a word count with two source tasks and two counting tasks, each of which has its own
/// output.
fn count(outputs: &[MemoryOutput; 2]) -> Job {
    let outputs = outputs.clone();
    let program = program();
    let keyed = program
        .source("numbers", 2, 3, |task| {
            Generator::new(task.into(), 2, 200, |n| n)
        })
        .flat_map(|n, words: &mut Vec<u64>| words.extend([word_id(n), word_id(n + 1)]))
        .filter(|word| *word != 4)
        .key_by(|word| *word);
    count_by_key(keyed, 2).sink(move |task| outputs[task as usize].clone(), write_debug_line);
    program.job()
}

fn expected_counts() -> Vec<String> {
    let mut counts = BTreeMap::new();
    let mut lines = Vec::new();
    for word in (0..200)
        .flat_map(|n| [word_id(n), word_id(n + 1)])
        .filter(|word| *word != 4)
    {
        let count: &mut u64 = counts.entry(word).or_default();
        *count += 1;
        lines.push(format!("{:?}", (word, *count)));
    }
    lines.sort();
    lines
}

fn crashing_runtime(protocol: Protocol, seed: u64) -> Local {
    Local {
        crash_one_in: 400,
        ..Local::new(protocol, seed)
    }
}

#[test]
fn counts_are_exact_despite_crashes() {
    let seeds = test_support::sized(8, 60);
    for protocol in PROTOCOLS {
        let mut total = LocalOutcome::default();
        for seed in 0..seeds {
            let outputs = [MemoryOutput::default(), MemoryOutput::default()];
            let outcome = crashing_runtime(protocol, seed)
                .run(&count(&outputs))
                .unwrap();
            assert_eq!(
                lines(&outputs),
                expected_counts(),
                "{protocol:?}, seed {seed}"
            );
            total.completed += outcome.completed;
            total.crashes += outcome.crashes;
        }
        println!("{protocol:?}: {total:?}");
        assert!(total.crashes > seeds, "it crashed: {total:?}");
    }
}

#[test]
fn each_window_is_emitted_exactly_once_despite_crashes() {
    let mut expected = BTreeMap::new();
    let windows = Windows::sliding(20, 10);
    for n in 0..300u64 {
        for start in windows.of(n) {
            *expected.entry((n % 5, start)).or_insert(0u64) += n;
        }
    }
    let mut expected: Vec<_> = expected
        .iter()
        .map(|((k, s), sum)| format!("{:?}", (k, s, sum)))
        .collect();
    expected.sort();
    for protocol in PROTOCOLS {
        for seed in 0..test_support::sized(4, 40) {
            let outputs = [MemoryOutput::default(), MemoryOutput::default()];
            let sinks = outputs.clone();
            let program = program();
            program
                .source("numbers", 2, 4, |task| {
                    Generator::new(task.into(), 2, 300, |n| n)
                })
                .event_time(|n| *n, 0)
                .key_by(|n| n % 5)
                .window("sum", 2, windows, |n| *n, || 0u64, |sum, n| *sum += n)
                .sink(move |task| sinks[task as usize].clone(), write_debug_line);
            crashing_runtime(protocol, seed)
                .run(&program.job())
                .unwrap();
            assert_eq!(lines(&outputs), expected, "{protocol:?}, seed {seed}");
        }
    }
}

/// Every seventh record has a timestamp that is 60 too early, so an earlier batch has already
/// closed its window of length 20.
#[test]
fn late_records_are_emitted_once() {
    let time = |n: u64| if n % 7 == 6 { n.saturating_sub(60) } else { n };
    let windows = Windows::tumbling(20);
    let (mut watermark, mut sums, mut expected) = (0, BTreeMap::new(), Vec::new());
    for batch in (0..300u64).collect::<Vec<_>>().chunks(4) {
        for &n in batch {
            let start = time(n) - time(n) % 20;
            if windows.end(start) <= watermark {
                expected.push(format!("{:?}", Err::<(u64, u64, u64), _>(n)));
            } else {
                *sums.entry((n % 5, start)).or_insert(0u64) += n;
            }
        }
        watermark = batch.iter().map(|n| time(*n)).fold(watermark, u64::max);
    }
    assert!(expected.len() > 20, "some are late");
    let closed = sums.iter().map(|((key, start), sum)| (*key, *start, *sum));
    expected.extend(closed.map(|window| format!("{:?}", Ok::<_, u64>(window))));
    expected.sort();
    for protocol in PROTOCOLS {
        for seed in 0..test_support::sized(3, 20) {
            let outputs = [MemoryOutput::default(), MemoryOutput::default()];
            let sinks = outputs.clone();
            let program = program();
            program
                .source("numbers", 1, 4, |_| Generator::new(0, 1, 300, |n| n))
                .event_time(move |n| time(*n), 0)
                .key_by(|n| n % 5)
                .window_or_late(
                    "sum",
                    2,
                    windows,
                    move |n| time(*n),
                    || 0u64,
                    |sum, n| *sum += n,
                )
                .sink(move |task| sinks[task as usize].clone(), write_debug_line);
            crashing_runtime(protocol, seed)
                .run(&program.job())
                .unwrap();
            assert_eq!(lines(&outputs), expected, "{protocol:?}, seed {seed}");
        }
    }
}

/// Builds a cyclic job that applies the Collatz step to each number until it reaches 1, and emits
/// the step count.
fn collatz(outputs: &[MemoryOutput; 2]) -> Job {
    let outputs = outputs.clone();
    let program = program();
    program
        .source("numbers", 1, 5, |_| {
            Generator::new(1, 1, 60, |n| (n, n, 0u32))
        })
        .key_by(|(_, at, _)| *at)
        .iterate(
            "step",
            2,
            || 0u64,
            |_, visits, (n, at, steps), again, done| {
                *visits += 1;
                if at == 1 {
                    done.push((n, steps));
                } else {
                    let next = if at % 2 == 0 { at / 2 } else { 3 * at + 1 };
                    again.push((n, next, steps + 1));
                }
            },
        )
        .sink(move |task| outputs[task as usize].clone(), write_debug_line);
    program.job()
}

#[test]
fn cycles_are_exactly_once_despite_crashes() {
    for protocol in PROTOCOLS {
        for seed in 0..test_support::cases(30) {
            let outputs = [MemoryOutput::default(), MemoryOutput::default()];
            let outcome = crashing_runtime(protocol, seed)
                .run(&collatz(&outputs))
                .unwrap();
            assert_eq!(
                lines(&outputs),
                expected_collatz(60),
                "{protocol:?}, seed {seed}"
            );
            assert!(outcome.completed > 1);
        }
    }
}

#[test]
fn two_phase_aggregation_combines_hot_keys_before_the_shuffle() {
    let output = MemoryOutput::default();
    let sink = output.clone();
    let program = program();
    program
        .source("skewed", 2, 50, |task| {
            Generator::new(
                task.into(),
                2,
                2_000,
                |n| if n % 10 == 0 { n % 7 } else { 100 },
            )
        })
        .key_by(|key| *key)
        .two_phase(
            "count",
            1,
            || 0u64,
            |count, _| *count += 1,
            |key, all, part, out| {
                *all += part;
                out.push((*key, *all));
            },
        )
        .sink(move |_| sink.clone(), write_debug_line);
    Local::new(Protocol::AlignedCyclic, 1)
        .run(&program.job())
        .unwrap();
    let lines = lines(&[output]);
    assert!(lines.contains(&"(100, 1800)".to_owned()), "{lines:?}");
    assert!(
        lines.len() <= 40 * 8,
        "one update for each key and batch: {}",
        lines.len()
    );
}

/// Resumes a job with a different parallelism than it had in the snapshot.
#[test]
fn keyed_state_survives_rescaling() {
    let job = |tasks: u32, end: u64, output: &MemoryOutput| {
        let output = output.clone();
        let program = program();
        let keyed = program
            .source("numbers", 1, 3, move |_| Generator::new(0, 1, end, |n| n))
            .key_by(|n| n % 11);
        count_by_key(keyed, tasks)
            .rebalance("write", 1)
            .sink(move |_| output.clone(), write_debug_line);
        program.job()
    };
    for (before, after) in [(1, 3), (3, 1), (2, 5)] {
        let output = MemoryOutput::default();
        let mut storage = MemoryStorage::default();
        let local = Local::new(Protocol::AlignedCyclic, 3);
        local
            .run_on(&job(before, 100, &output), &mut storage)
            .unwrap();
        local
            .run_on(&job(after, 200, &output), &mut storage)
            .unwrap();
        let mut expected: Vec<_> = (0..200u64)
            .map(|n| format!("{:?}", (n % 11, n / 11 + 1)))
            .collect();
        expected.sort();
        assert_eq!(lines(&[output]), expected, "{before} to {after} tasks");
    }
}

/// Without barrier alignment, some seed must produce wrong counts.
#[cfg(feature = "mutation")]
#[test]
fn counts_are_wrong_without_barrier_alignment() {
    let wrong = (0..60).any(|seed| {
        let outputs = [MemoryOutput::default(), MemoryOutput::default()];
        let local = Local {
            mutation: Some(chandy_lamport::mutation::Mutation::DoNotWait),
            ..crashing_runtime(Protocol::AlignedCyclic, seed)
        };
        local.run(&count(&outputs)).unwrap();
        lines(&outputs) != expected_counts()
    });
    assert!(wrong);
}

/// Injects a bug that omits the messages on back edges from snapshots, which must lose records in a
/// cycle.
#[cfg(feature = "mutation")]
#[test]
fn a_cycle_whose_back_edges_are_not_logged_loses_records() {
    let wrong = (0..60).any(|seed| {
        let outputs = [MemoryOutput::default(), MemoryOutput::default()];
        let local = Local {
            mutation: Some(chandy_lamport::mutation::Mutation::ForgetBackEdges),
            ..crashing_runtime(Protocol::AlignedCyclic, seed)
        };
        local.run(&collatz(&outputs)).unwrap();
        lines(&outputs) != expected_collatz(60)
    });
    assert!(wrong);
}
