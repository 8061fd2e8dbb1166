//! State is private, and published output follows the umask.
#![cfg(all(feature = "files", feature = "threads"))]

use std::fs;

use chandy_lamport::Directory;
use dataflow::{Continuous, FileOutput, Generator, RollingFiles, Stopper};
use test_support::{modes_below, with_open_umask};

use crate::oracle::program;

#[test]
fn snapshots_are_private_and_outputs_are_not() {
    with_open_umask(|| {
        let root = tempfile::tempdir().unwrap();
        let [state, out] = ["state", "out"].map(|name| root.path().join(name));
        let program = program();
        let numbers = |name| program.source(name, 1, 4, |_| Generator::new(0, 1, 9, |n| n));
        let write = |n: &u64, bytes: &mut Vec<u8>| bytes.extend(n.to_string().bytes());
        numbers("a").write_to(RollingFiles::new(&out.join("rolling"), write));
        fs::create_dir(&out).unwrap();
        let file = out.join("file");
        numbers("b").sink(move |_| FileOutput::new(&file), write);
        let storage = Directory::open(&state).unwrap();
        Continuous::new()
            .run(&program.job(), storage, &Stopper::default())
            .unwrap();
        // The lock is an empty file.
        fs::remove_file(state.join(".job.lock")).unwrap();
        assert_eq!(modes_below(&state), ["600", "700"]);
        assert_eq!(modes_below(&out), ["666", "777"]);
    });
}
