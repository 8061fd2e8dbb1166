//! Operators and sinks keep their state when the program builds them differently.

use std::fs;
use std::path::Path;

use chandy_lamport::{MemoryStorage, Protocol};
use dataflow::{FileOutput, Generator, Local, Program, Stream, TaskError};

use crate::oracle::{program, write_debug_line};
use crate::process_peers::cause;

/// Emits `value` until it has done so `count` times in all runs together.
fn repeat(program: &Program, name: &str, value: u64, count: u64) -> Stream<u64> {
    program.source(name, 1, 4, move |_| {
        Generator::new(0, 1, count, move |_| value)
    })
}

fn total(numbers: Stream<u64>, name: &str) -> Stream<u64> {
    let add = |(): &(), total: &mut u64, number, out: &mut Vec<u64>| {
        *total += number;
        out.push(*total);
    };
    numbers.key_by(|_| ()).stateful(name, 1, || 0, add)
}

fn write(numbers: Stream<u64>, directory: &Path, name: &str) {
    let path = directory.join(name);
    numbers.sink(move |_| FileOutput::new(&path), write_debug_line);
}

fn read(directory: &Path, name: &str) -> String {
    fs::read_to_string(directory.join(name)).unwrap()
}

fn run(program: Program, storage: &mut MemoryStorage) -> Result<(), TaskError> {
    let local = Local::new(Protocol::AlignedCyclic, 1);
    local.run_on(&program.job(), storage).map(drop)
}

#[test]
fn reordered_pipelines_keep_the_state_of_their_namesakes() {
    for has_named_sources in [true, false] {
        let (directory, mut storage) = (tempfile::tempdir().unwrap(), MemoryStorage::default());
        let mut regions = [("eu", 1), ("us", 100), ("asia", 10_000)];
        for count in 1..=3 {
            let program = program();
            for (region, value) in regions {
                let source = if has_named_sources { region } else { "input" };
                let totals = total(repeat(&program, source, value, count), "total");
                let mut totals = total(totals, "total");
                if !has_named_sources {
                    totals = totals.rebalance(region, 1);
                }
                write(totals, directory.path(), region);
            }
            run(program, &mut storage).unwrap();
            regions.rotate_left(1);
        }
        for (region, value) in regions {
            let expected = format!("{value}\n{}\n{}\n", 3 * value, 6 * value);
            assert_eq!(read(directory.path(), region), expected);
        }
    }
}

#[test]
fn namesakes_keep_their_order_if_a_stage_moves_past_them() {
    let (directory, mut storage) = (tempfile::tempdir().unwrap(), MemoryStorage::default());
    for count in 1..=3 {
        let program = program();
        let numbers = repeat(&program, "input", 1, count);
        let first = match count {
            3 => total(numbers.rebalance("stage", 1), "total"),
            _ => total(numbers, "total").rebalance("stage", 1),
        };
        write(total(first, "total"), directory.path(), "out");
        run(program, &mut storage).unwrap();
    }
    assert_eq!(read(directory.path(), "out"), "1\n3\n6\n");
}

#[test]
fn sinks_are_known_by_their_location_behind_new_stages() {
    let (directory, mut storage) = (tempfile::tempdir().unwrap(), MemoryStorage::default());
    let mut run_with = |count, has_stages, right_output| {
        let program = program();
        let (left, right) = repeat(&program, "input", 1, count).fork("copy");
        let (mut left, mut right) = (total(left, "left"), total(right.map(|n| 10 * n), "right"));
        if has_stages {
            right = right.rebalance("right stage", 1);
            left = left.rebalance("left stage", 1);
        }
        write(left, directory.path(), "left");
        write(right, directory.path(), right_output);
        run(program, &mut storage)
    };
    run_with(1, false, "right").unwrap();
    let refusal = cause(run_with(2, true, "elsewhere"));
    assert!(refusal.contains("\"right\" ended in a sink"), "{refusal}");
    run_with(2, true, "right").unwrap();
    run_with(3, false, "right").unwrap();
    assert_eq!(read(directory.path(), "left"), "1\n2\n3\n");
    assert_eq!(read(directory.path(), "right"), "10\n20\n30\n");
}
