//! Forged files with correct checksums but invalid contents.

use proptest::prelude::*;
use vm_snapshot::{OpenError, Snapshot, seal};

use crate::common::{contents, small_snapshot};

/// Overwrites the small snapshot with `value` at `before_end` bytes before its end, fixes the
/// checksums, and returns the error from opening it.
fn open_forged_snapshot(before_end: usize, value: &[u8]) -> OpenError {
    let mut file = small_snapshot();
    let at = file.len() - before_end;
    file[at..at + value.len()].copy_from_slice(value);
    seal(&mut file);
    Snapshot::open(&file[..]).map(|_| ()).unwrap_err()
}

/// The offset of the last run's index entry from the end of the file. The trailer takes 48 bytes,
/// and each run takes 40.
const LAST_RUN: usize = 48 + 40;

#[test]
fn out_of_range_values_are_reported() {
    let cases = [
        (
            48,
            u64::MAX,
            "the end of the snapshot is damaged: its checksum does not match",
        ),
        (40, 4, "its length does not fit"),
        (40, u64::MAX, "its length does not fit"),
        (32, 3, "a section has no name"),
        (32, 1 << 31, "it has too many sections"),
        (LAST_RUN, 1, "runs are not in order"),
        (LAST_RUN, u64::MAX, "a run has pages that no machine has"),
        (LAST_RUN + 32, 0, "a run has pages that no machine has"),
        (LAST_RUN + 32, 513, "a run lies outside the file"),
        (LAST_RUN + 24, 4097, "a run is not aligned"),
        (LAST_RUN + 24, u64::MAX, "a run lies outside the file"),
        (LAST_RUN + 8, 7, "a run is of an unknown kind"),
        (LAST_RUN + 8, 1, "pages are left to no parent"),
    ];
    for (before_end, value, expected) in cases {
        let error = open_forged_snapshot(before_end, &value.to_le_bytes()).to_string();
        assert!(error.ends_with(expected), "{before_end}: {error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// A forged index must yield either an error or a valid snapshot, and must not use more memory
    /// than the file's size.
    #[test]
    fn forged_indexes_are_handled_safely(changes in prop::collection::vec((1_usize..300, any::<u8>()), 1..8)) {
        let mut file = small_snapshot();
        for (before_end, value) in changes {
            let at = file.len() - before_end;
            file[at] = value;
        }
        seal(&mut file);
        // Skip files with long runs. A run without stored bytes can be valid at any length, and
        // reading it would take too much memory.
        if let Ok(snapshot) = Snapshot::open(&file[..]) && snapshot.runs().iter().all(|run| run.count < 99) {
            let _ = contents(&file);
        }
    }
}
