//! A stream job that sends the numbers from 0 on to a sink.

use std::ops::Range;
use std::path::Path;

use chandy_lamport::{Directory, KeyGroups};
use dataflow::{Continuous, Generator, Job, Program, Stopper, Stream};

/// Builds the job. The numbers before `unread` must come from its snapshot.
pub(crate) fn job(unread: Range<u64>, add_sink: impl FnOnce(Stream<u64>)) -> Job {
    let Range { start, end } = unread;
    let read = move |number| {
        assert!(number >= start, "the job began again");
        number
    };
    let program = Program::new(KeyGroups::new(16).unwrap());
    let numbers = program.source("numbers", 1, 4, move |_| Generator::new(0, 1, end, read));
    add_sink(numbers.rebalance("write", 1));
    program.job()
}

/// Runs `job` from the newest of its `snapshots` to its end.
pub(crate) fn resume(job: &Job, snapshots: &Path) {
    let snapshots = Directory::open(snapshots).unwrap();
    let report = Continuous::new().run(job, snapshots, &Stopper::default());
    let report = report.unwrap();
    assert!(report.restored.is_some());
    assert_eq!(report.skipped, 0);
}

pub(crate) fn write_line(number: &u64, bytes: &mut Vec<u8>) {
    bytes.extend(format!("{number}\n").bytes());
}

pub(crate) fn lines(numbers: Range<u64>) -> String {
    numbers.map(|number| format!("{number}\n")).collect()
}
