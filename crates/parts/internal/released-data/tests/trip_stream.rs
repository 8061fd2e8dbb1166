//! A stream job with a log's cursor, sessions, an interval join, timers and sliding windows.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::path::Path;

use chandy_lamport::{Directory, KeyGroups, savepoint};
use dataflow::{
    Continuous, FileOutput, Generator, Job, Lines, Program, Stopper, Stream, Timing, Windows,
};
use released_data::trips::{Trip, trip};

use crate::archive::{Unpacked, sorted, unpack};

const ARCHIVE: &str = "1c9822df/data.tar.xz";
const LOG: &str = "stream/trips.log";
/// The number of trips in the stored log.
const LOGGED: u64 = 200;

#[test]
fn snapshot_resumes_with_more_tasks() {
    assert_resumes(&unpack(ARCHIVE, &["stream"]), 200..300, 3);
}

#[test]
fn savepoint_resumes_with_more_tasks() {
    let data = unpack(ARCHIVE, &["stream"]);
    let names = savepoint::list(&snapshots(&data)).unwrap();
    assert_eq!(names, ["first-hundred"]);
    savepoint::restore(&mut snapshots(&data), "first-hundred").unwrap();
    assert_resumes(&data, 100..230, 5);
}

fn snapshots(data: &Unpacked) -> Directory {
    Directory::open(&data.path("stream/snapshots")).unwrap()
}

/// Continues the job. The trips before `unread` must come from its snapshot.
fn assert_resumes(data: &Unpacked, unread: Range<u64>, tasks: u32) {
    let _entered = data.enter();
    let end = unread.end;
    let mut log = File::options().append(true).open(LOG).unwrap();
    for id in LOGGED..end {
        writeln!(log, "{}", serde_json::to_string(&trip(id)).unwrap()).unwrap();
    }
    let report = Continuous::new().run(&job(unread, tasks), snapshots(data), &Stopper::default());
    let report = report.unwrap();
    assert!(report.restored.is_some());
    assert_eq!(report.skipped, 0);

    let returns = (0..end - 25).map(|id| format!("({:?}, {})", trip(id), id + 25));
    let reminders = (0..end).map(|id| format!("{} Some({:?})", id + 40, trip(id)));
    assert_eq!(data.sorted_lines("stream/visits"), expected_visits(end));
    assert_eq!(data.sorted_lines("stream/returns"), sorted(returns));
    assert_eq!(data.sorted_lines("stream/reminders"), sorted(reminders));
    assert_eq!(data.sorted_lines("stream/metres"), expected_metres(end));
}

/// A rider comes back after 4 trips, three times, and then stays away.
fn rider(id: u64) -> u64 {
    id % 4 + id / 16 % 6 * 4
}

fn expected_visits(end: u64) -> Vec<String> {
    let mut visits = Vec::new();
    for first in (0..end).filter(|id| id % 16 < 4) {
        let ids = Vec::from_iter((first..end).step_by(4).take(4));
        let last = ids[ids.len() - 1];
        visits.push(format!("({}, {first}, {last}, {ids:?})", rider(first)));
    }
    sorted(visits)
}

fn expected_metres(end: u64) -> Vec<String> {
    let mut sums = BTreeMap::new();
    for trip in (0..end).map(trip) {
        let starts = (0..=trip.id).step_by(20);
        for start in starts.filter(|start| trip.id - start < 60) {
            let station_and_start = format!("{:?}, {start}", trip.station);
            *sums.entry(station_and_start).or_insert(0) += trip.metres;
        }
    }
    let lines = sums.iter();
    sorted(lines.map(|(station_and_start, sum)| format!("({station_and_start}, {sum})")))
}

fn job(unread: Range<u64>, tasks: u32) -> Job {
    let Range { start, end } = unread;
    let program = Program::new(KeyGroups::new(64).unwrap());
    let trips = program
        .source("log", 1, 8, |_| Lines::available_now(Path::new(LOG)))
        .map(move |line| {
            let trip: Trip = serde_json::from_str(&line).unwrap();
            assert!(trip.id >= start, "the job began again");
            trip
        })
        .timed(time_of, Timing::new(3));
    let docks = program
        .source("docks", 1, 8, move |_| {
            Generator::new(0, 1, end, |time| time)
        })
        .event_time(|time| *time, 0);
    let (trips, for_join) = trips.fork("for join");
    let (trips, for_timers) = trips.fork("for timers");
    let (trips, for_windows) = trips.fork("for windows");
    print(visits(trips, tasks), "visits");
    print(returns(for_join, docks, tasks), "returns");
    print(reminders(for_timers, tasks), "reminders");
    print(metres(for_windows, tasks), "metres");
    program.job()
}

fn time_of(trip: &Trip) -> u64 {
    trip.id
}

fn visits(trips: Stream<Trip>, tasks: u32) -> Stream<String> {
    let visits = trips.key_by(|trip| rider(trip.id)).sessions(
        "visits",
        tasks,
        (time_of, 20),
        Vec::new,
        |ids, trip| ids.push(trip.id),
        |ids, later| ids.extend(later),
    );
    visits.map(|visit| format!("{visit:?}"))
}

fn returns(trips: Stream<Trip>, docks: Stream<u64>, tasks: u32) -> Stream<String> {
    let trips = trips.key_by(|trip| trip.id % 25);
    let docks = docks.key_by(|time| time % 25);
    let times = (time_of, |time: &u64| *time);
    let pairs = trips.join("returns", tasks, docks, 1..=30, times);
    pairs.map(|pair| format!("{pair:?}"))
}

fn reminders(trips: Stream<Trip>, tasks: u32) -> Stream<String> {
    trips.key_by(|trip| trip.id).process(
        "reminders",
        tasks,
        || None::<Trip>,
        |_, held, trip, context| {
            context.set_timer(trip.id + 40);
            *held = Some(trip);
        },
        |_, held, time, context| {
            context.emit(format!("{time} {held:?}"));
            context.clear();
        },
    )
}

fn metres(trips: Stream<Trip>, tasks: u32) -> Stream<String> {
    let sums = trips.key_by(|trip| trip.station.clone()).window(
        "metres",
        tasks,
        Windows::sliding(60, 20),
        time_of,
        || 0_u64,
        |sum, trip| *sum += u64::from(trip.metres),
    );
    sums.map(|sum| format!("{sum:?}"))
}

fn print(lines: Stream<String>, name: &'static str) {
    lines.rebalance(&format!("write {name}"), 1).sink(
        move |_| FileOutput::new(&Path::new("stream").join(name)),
        |line, bytes| bytes.extend(format!("{line}\n").bytes()),
    );
}
