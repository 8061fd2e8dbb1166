//! A stream job whose state and records in flight have schemas.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use chandy_lamport::{Directory, KeyGroups, savepoint};
use dataflow::operator::Message;
use dataflow::{Continuous, FileOutput, Generator, Job, Program, Stopper, Windows};
use released_data::orders::{Order, order};

use crate::archive::{Unpacked, sorted, unpack};

const ARCHIVE: &str = "8a5bd37b/data.tar.xz";
const CUSTOMERS: u64 = 23;

#[test]
fn snapshot_resumes_with_more_tasks() {
    let data = unpack(ARCHIVE, &["hourly"]);
    assert_resumes(&data, "hourly", 200..300, 3);
}

#[test]
fn savepoint_removes_later_output() {
    let data = unpack(ARCHIVE, &["hourly"]);
    let snapshots = || Directory::open(&data.path("hourly/snapshots")).unwrap();
    assert_eq!(savepoint::list(&snapshots()).unwrap(), ["before-1.1"]);
    savepoint::restore(&mut snapshots(), "before-1.1").unwrap();
    // This run ends before the newest snapshot, whose output must therefore be gone.
    assert_resumes(&data, "hourly", 100..150, 5);
    savepoint::delete(&mut snapshots(), "before-1.1").unwrap();
}

#[test]
fn unaligned_snapshot_has_records_in_flight() {
    let data = unpack(ARCHIVE, &["crashed"]);
    assert_resumes(&data, "crashed", 30..600, 2);
}

#[test]
fn message_has_all_its_records() {
    let data = unpack(ARCHIVE, &["message"]);
    let Message::Batch(batch) = Message::from_bytes::<Order>(&data.bytes("message")).unwrap()
    else {
        panic!("the message has no records");
    };
    let expected = Vec::from_iter((0..60).map(order));
    assert_eq!(batch.into_any().downcast_ref(), Some(&expected));
}

/// Continues the job in `directory`. The orders before `unread` must come from its snapshot.
fn assert_resumes(data: &Unpacked, directory: &'static str, unread: Range<u64>, tasks: u32) {
    let _entered = data.enter();
    let snapshots = Directory::open(&Path::new(directory).join("snapshots")).unwrap();
    let job = job(directory, unread.clone(), tasks);
    let report = Continuous::new().run(&job, snapshots, &Stopper::default());
    let report = report.unwrap();
    assert!(report.restored.is_some());
    assert_eq!(report.skipped, 0);

    let orders = data.sorted_lines(&format!("{directory}/orders"));
    assert_eq!(orders, expected_orders(unread.end));
    let sums = data.sorted_lines(&format!("{directory}/sums"));
    assert_eq!(sums, expected_sums(unread.end));
}

/// Prints each order with its customer's previous one, and sums windows.
fn job(directory: &'static str, unread: Range<u64>, tasks: u32) -> Job {
    let Range { start, end } = unread;
    let read = move |id| {
        assert!(id >= start, "the job began again");
        order(id)
    };
    let file = |name| move |_| FileOutput::new(&Path::new(directory).join(name));
    let program = Program::new(KeyGroups::new(32).unwrap());
    let (orders, copies) = program
        .source("orders", 1, 2, move |_| Generator::new(0, 1, end, read))
        .event_time(|order| order.id, 0)
        .fork("copies");
    orders
        .key_by(|order| format!("customer {}", order.id % CUSTOMERS))
        .stateful(
            "previous",
            tasks,
            || None::<Order>,
            |_, previous, order, lines| {
                lines.push(format!("{order:?} after {previous:?}\n"));
                *previous = Some(order);
            },
        )
        .rebalance("write orders", 1)
        .sink(file("orders"), |line, bytes| bytes.extend(line.bytes()));
    copies
        .key_by(|order| order.id % 7)
        .window(
            "sums",
            tasks,
            Windows::tumbling(70),
            |order| order.id,
            || 0,
            |sum, order| *sum += order.cents,
        )
        .rebalance("write sums", 1)
        .sink(file("sums"), |sum, bytes| {
            bytes.extend(format!("{sum:?}\n").bytes());
        });
    program.job()
}

fn expected_orders(end: u64) -> Vec<String> {
    sorted((0..end).map(|id| {
        let previous = id.checked_sub(CUSTOMERS).map(order);
        format!("{:?} after {previous:?}", order(id))
    }))
}

fn expected_sums(end: u64) -> Vec<String> {
    let mut sums = BTreeMap::new();
    for id in 0..end {
        let key_and_start = format!("{}, {}", id % 7, id / 70 * 70);
        *sums.entry(key_and_start).or_insert(0) += order(id).cents;
    }
    let lines = sums.iter();
    sorted(lines.map(|(key_and_start, sum)| format!("({key_and_start}, {sum})")))
}
