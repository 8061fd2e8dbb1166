//! Helpers for tests that compare a job's output with a sequential computation.

use chandy_lamport::{KeyGroups, Protocol};
use dataflow::{KeyedStream, Local, MemoryOutput, Program, Stream};

use crate::outputs::sorted;

/// Returns an empty program with 16 key groups.
pub(crate) fn program() -> Program {
    Program::new(KeyGroups::new(16).expect("allowed"))
}

/// Emits each key with the number of its records so far, from the operator "count".
pub(crate) fn count_by_key(
    records: KeyedStream<u64, impl Fn(&u64) -> u64 + Clone + Send + Sync + 'static>,
    tasks: u32,
) -> Stream<(u64, u64)> {
    records.stateful(
        "count",
        tasks,
        || 0u64,
        |key, count, _, out| {
            *count += 1;
            out.push((*key, *count));
        },
    )
}

/// Returns all lines of some outputs, sorted.
pub(crate) fn lines(outputs: &[MemoryOutput]) -> Vec<String> {
    let bytes: Vec<u8> = outputs.iter().flat_map(MemoryOutput::bytes).collect();
    let text = String::from_utf8(bytes).expect("text");
    sorted(text.lines().map(str::to_owned))
}

pub(crate) fn write_debug_line<T: std::fmt::Debug>(record: &T, bytes: &mut Vec<u8>) {
    bytes.extend(format!("{record:?}\n").into_bytes());
}

/// Returns a runtime that crashes up to ten times. The seed also selects the snapshot protocol.
pub(crate) fn crashing_runtime(seed: u64) -> Local {
    let protocol = match seed % 4 {
        0 => Protocol::AlignedCyclic,
        1 => Protocol::Unaligned,
        2 => Protocol::AlignedWithTimeout { timeout: 10 },
        _ => Protocol::StopTheWorld,
    };
    Local {
        crash_one_in: 300,
        ..Local::new(protocol, seed)
    }
}

/// Returns a pseudo-random number.
pub(crate) fn pseudo_random(seed: u64, n: u64) -> u64 {
    let n = (n ^ seed.rotate_left(32)).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (n ^ (n >> 27)) >> 8
}

/// Moves each `(n, at, steps)` around a cycle by Collatz steps, and emits `(n, steps)` at 1.
pub(crate) fn collatz_steps(numbers: Stream<(u64, u64, u64)>, tasks: u32) -> Stream<(u64, u64)> {
    numbers.key_by(|(_, at, _)| *at).iterate(
        "step",
        tasks,
        || (),
        |_, (), (n, at, steps), again, done| match (at, at % 2) {
            (1, _) => done.push((n, steps)),
            (_, 0) => again.push((n, at / 2, steps + 1)),
            _ => again.push((n, 3 * at + 1, steps + 1)),
        },
    )
}

/// Returns the sorted lines `(n, steps)` for the numbers from 1 up to `end`, which is exclusive.
pub(crate) fn expected_collatz(end: u64) -> Vec<String> {
    let next = |&at: &u64| match (at, at % 2) {
        (1, _) => None,
        (_, 0) => Some(at / 2),
        _ => Some(3 * at + 1),
    };
    let steps = |n| std::iter::successors(Some(n), next).count() - 1;
    sorted((1..end).map(|n| format!("{:?}", (n, steps(n)))))
}
