//! Helpers for tests that compare a job's output with a sequential computation.

use chandy_lamport::Protocol;
use dataflow::{Local, MemoryOutput};

/// Returns all lines of some outputs, sorted.
pub(crate) fn lines(outputs: &[MemoryOutput]) -> Vec<String> {
    let bytes: Vec<u8> = outputs.iter().flat_map(MemoryOutput::bytes).collect();
    let text = String::from_utf8(bytes).expect("text");
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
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
