//! Sessions, timers and expiring state, compared with plain loops over sorted events.

use std::collections::BTreeMap;

use chandy_lamport::{MemoryStorage, Protocol};
use dataflow::{Generator, Job, Local, MemoryOutput};

use crate::oracle::{crashing_runtime, lines, program, pseudo_random, write_debug_line};

const GAP: u64 = 7;

/// Returns a `(key, time)` event that is up to 20 time units out of order.
fn visit(seed: u64, n: u64) -> (u64, u64) {
    let time = n * 2 + pseudo_random(seed, n) % 20;
    (pseudo_random(seed + 1, n) % 5, time)
}

fn sessions(output: &MemoryOutput, tasks: u32, numbers: u64, seed: u64) -> Job {
    let (output, program) = (output.clone(), program());
    program
        .source("visits", 2, 3, move |task| {
            Generator::new(task.into(), 2, numbers, move |n| visit(seed, n))
        })
        .event_time(|(_, time)| *time, 20)
        .key_by(|(key, _)| *key)
        .sessions(
            "session",
            tasks,
            (|(_, time): &(u64, u64)| *time, GAP),
            Vec::new,
            |times, (_, time)| times.push(time),
            |times, later| times.extend(later),
        )
        .map(|(key, first, last, mut times)| {
            times.sort_unstable();
            (key, first, last, times)
        })
        .rebalance("write", 1)
        .sink(move |_| output.clone(), write_debug_line);
    program.job()
}

/// Computes the expected sessions by sorting the visits and splitting each key's visits at every
/// gap.
fn expected_sessions(visits: impl Iterator<Item = (u64, u64)>) -> Vec<String> {
    let mut visits: Vec<_> = visits.collect();
    visits.sort_unstable();
    let mut lines = Vec::new();
    for of_one in visits.chunk_by(|a, b| a.0 == b.0 && b.1 < a.1 + GAP) {
        let times: Vec<_> = of_one.iter().map(|(_, time)| *time).collect();
        let (first, last) = (times[0], times[times.len() - 1]);
        lines.push(format!("{:?}", (of_one[0].0, first, last, times)));
    }
    lines.sort();
    lines
}

#[test]
fn sessions_match_sorted_model_despite_crashes() {
    for seed in 0..test_support::sized(8, 60) {
        let output = MemoryOutput::default();
        let job = sessions(&output, 2, 120, seed);
        crashing_runtime(seed).run(&job).unwrap();
        let expected = expected_sessions((0..120).map(|n| visit(seed, n)));
        assert!(expected.len() > 10);
        assert_eq!(lines(&[output]), expected, "seed {seed}");
    }
}

/// Tries sequences of up to five events, drawn from six timestamps.
#[test]
fn sessions_do_not_depend_on_event_arrival_order() {
    for code in 0..7u64.pow(5) {
        // Each base-7 digit of `code` is a timestamp. A 0 stands for no event, which yields the
        // shorter sequences.
        let times: Vec<_> = (0..5).map(|digit| code / 7u64.pow(digit) % 7).collect();
        let times: Vec<_> = times.into_iter().filter(|time| *time > 0).collect();
        if code % 11 != 0 || times.is_empty() {
            // Testing every eleventh sequence still covers each pair of timestamps in both orders.
            continue;
        }
        let expected = expected_sessions(times.iter().map(|time| (0, time * 4)));
        let output = MemoryOutput::default();
        let (sink, program, events) = (output.clone(), program(), times.clone());
        program
            .source("visits", 1, 2, move |_| {
                let (mut events, count) = (events.clone().into_iter(), events.len() as u64);
                Generator::new(0, 1, count, move |_| events.next().expect("one more") * 4)
            })
            .event_time(|time| *time, 100)
            .key_by(|_| 0u64)
            .sessions(
                "session",
                1,
                (|time: &u64| *time, GAP),
                Vec::new,
                |times, time| times.push(time),
                |times, later| times.extend(later),
            )
            .map(|(key, first, last, mut times)| {
                times.sort_unstable();
                (key, first, last, times)
            })
            .sink(move |_| sink.clone(), write_debug_line);
        let local = Local::new(Protocol::Aligned, 1);
        local.run(&program.job()).unwrap();
        assert_eq!(lines(&[output]), expected, "{times:?}");
    }
}

/// Each record appears exactly once, either in a session or as a late record.
#[test]
fn late_record_is_emitted_separately() {
    for seed in 0..test_support::sized(4, 20) {
        let (in_time, late) = (MemoryOutput::default(), MemoryOutput::default());
        let (sink, side, program) = (in_time.clone(), late.clone(), program());
        let all = program
            .source("visits", 1, 3, move |_| {
                Generator::new(0, 1, 200, move |n| (n, visit(seed, n)))
            })
            .event_time(|(_, (_, time))| *time, 2)
            .key_by(|(_, (key, _))| *key)
            .sessions_or_late(
                "session",
                2,
                (|(_, (_, time)): &(u64, (u64, u64))| *time, GAP),
                Vec::new,
                |all, (n, _)| all.push(n),
                |all, later| all.extend(later),
            );
        let (sessions, too_late) = all.split("late", |one| one);
        let numbers = sessions.flat_map(|(_, _, _, all), out| out.extend(all));
        numbers
            .rebalance("write", 1)
            .sink(move |_| sink.clone(), write_debug_line);
        let too_late = too_late.map(|(n, _)| n).rebalance("write late", 1);
        too_late.sink(move |_| side.clone(), write_debug_line);
        crashing_runtime(seed).run(&program.job()).unwrap();
        let late = lines(&[late]);
        assert!(late.len() > 5, "{late:?}");
        let mut all = [lines(&[in_time]), late].concat();
        all.sort();
        let mut expected: Vec<_> = (0..200).map(|n: u64| n.to_string()).collect();
        expected.sort();
        assert_eq!(all, expected, "seed {seed}");
    }
}

#[test]
fn state_of_idle_key_expires_after_its_ttl() {
    const TTL: u64 = 9;
    // Returns the `(key, timestamp)` event number `n`. Events arrive in timestamp order.
    let event = |seed: u64, n: u64| (pseudo_random(seed, n) % 5, n);
    for seed in 0..test_support::sized(8, 40) {
        let output = MemoryOutput::default();
        let (sink, program) = (output.clone(), program());
        program
            .source("events", 1, 3, move |_| {
                Generator::new(0, 1, 200, move |n| event(seed, n))
            })
            .event_time(|(_, time)| *time, 0)
            .key_by(|(key, _)| *key)
            .stateful_with_expiry(
                "count",
                2,
                (|(_, time): &(u64, u64)| *time, TTL),
                || 0u64,
                |key, count, (_, time), out| {
                    *count += 1;
                    out.push((*key, time, *count));
                },
            )
            .rebalance("write", 1)
            .sink(move |_| sink.clone(), write_debug_line);
        crashing_runtime(seed).run(&program.job()).unwrap();
        let mut counts: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        let mut expected = Vec::new();
        for (key, time) in (0..200).map(|n| event(seed, n)) {
            let (latest, count) = counts.entry(key).or_default();
            if time >= *latest + TTL {
                *count = 0;
            }
            (*latest, *count) = (time, *count + 1);
            expected.push(format!("{:?}", (key, time, *count)));
        }
        expected.sort();
        assert_eq!(lines(&[output]), expected, "seed {seed}");
    }
}

/// Expired keys must not take up space in snapshots.
#[test]
fn expired_state_is_freed() {
    let size = |keep| {
        let program = program();
        program
            .source("events", 1, 16, |_| Generator::new(0, 1, 4_000, |n| n))
            .event_time(|n| *n, 0)
            .key_by(|n| *n)
            .stateful_with_expiry(
                "seen",
                1,
                (|n: &u64| *n, keep),
                || (),
                |_, (), _, _: &mut Vec<()>| {},
            )
            .for_each(|_| |_| ());
        let mut storage = MemoryStorage::default();
        let local = Local {
            increments_max: 0,
            ..Local::new(Protocol::Aligned, 1)
        };
        local.run_on(&program.job(), &mut storage).unwrap();
        storage.size()
    };
    // All keys expire at the end of input, so the final snapshot is small for both TTLs. The sizes
    // differ because the storage also retains the second-to-last snapshot.
    assert!(size(10) * 10 < size(1_000_000), "{} bytes", size(10));
}

/// Each timer fires once, in order, after all earlier events. A repeating timer stops when the
/// sources end.
#[test]
fn timers_fire_in_order() {
    for seed in 0..test_support::sized(4, 30) {
        let output = MemoryOutput::default();
        let (sink, program) = (output.clone(), program());
        program
            .source("events", 1, 4, |_| Generator::new(0, 1, 100, |n| n))
            .event_time(|n| *n, 0)
            .key_by(|n| n % 3)
            .process(
                "heartbeat",
                2,
                || 0u64,
                |_, seen, n, context| {
                    if *seen == 0 {
                        context.set_timer(n + 10);
                        context.set_timer(n + 1_000);
                        context.delete_timer(n + 1_000);
                    }
                    *seen += 1;
                },
                |key, seen, time, context| {
                    assert!(context.watermark() >= time);
                    context.emit((*key, time, *seen));
                    context.set_timer(time + 10);
                },
            )
            .rebalance("write", 1)
            .sink(move |_| sink.clone(), write_debug_line);
        crashing_runtime(seed).run(&program.job()).unwrap();
        let mut times: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        let text = String::from_utf8(output.bytes()).unwrap();
        for line in text.lines() {
            let numbers = line.trim_matches(['(', ')']).split(", ");
            let numbers: Vec<u64> = numbers.map(|n| n.parse().unwrap()).collect();
            times.entry(numbers[0]).or_default().push(numbers[1]);
        }
        for key in 0..3 {
            let expected: Vec<_> = (1..10).map(|n| key + n * 10).collect();
            assert_eq!(times[&key][..9], expected, "seed {seed}");
            // The tenth timer was still pending when the source ended. It must fire exactly once.
            assert_eq!(times[&key].len(), 10, "seed {seed}");
        }
    }
}
