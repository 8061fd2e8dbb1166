//! Tests of event time with a wall clock, covering future timestamps, idle sources and resumed
//! runs.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use chandy_lamport::{KeyGroups, MemoryStorage, Protocol};
use dataflow::{
    Generator, Job, Local, MemoryOutput, Poll, Program, Source, Stream, TaskError, Timing,
    TimingCounters, Windows,
};

/// A clock that the test sets.
#[derive(Clone, Default)]
struct Clock(Arc<AtomicU64>);

impl Clock {
    fn now(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn set(&self, now: u64) {
        self.0.store(now, Ordering::Relaxed);
    }
}

/// A source that emits each record at a scripted clock time. It then stays idle while it advances
/// the clock to `until`, and finally fails.
#[derive(Clone)]
struct LiveSource {
    clock: Clock,
    records: VecDeque<(u64, u64)>,
    read: usize,
    until: u64,
}

impl LiveSource {
    fn new(clock: &Clock, records: &[(u64, u64)], until: u64) -> Self {
        Self {
            clock: clock.clone(),
            records: records.iter().copied().collect(),
            read: 0,
            until,
        }
    }
}

impl Source for LiveSource {
    type Item = u64;

    fn read(&mut self, records: &mut Vec<u64>, _max: usize) -> Result<Poll, TaskError> {
        if let Some((now, time)) = self.records.get(self.read) {
            self.read += 1;
            self.clock.set(*now);
            records.push(*time);
            return Ok(Poll::Emitted);
        }
        let now = self.clock.now() + 1;
        if now > self.until {
            return Err(TaskError::io("reading")(ErrorKind::NotFound.into()));
        }
        self.clock.set(now);
        Ok(Poll::Idle)
    }

    fn cursor(&self) -> Vec<u8> {
        self.read.to_le_bytes().to_vec()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        let cursor = cursor.try_into().map_err(|_| TaskError::Snapshot)?;
        self.read = usize::from_le_bytes(cursor);
        Ok(())
    }
}

/// Counts the records in tumbling windows of length 10.
fn count(times: Stream<u64>, output: &MemoryOutput) {
    let output = output.clone();
    times
        .key_by(|_| 0u64)
        .window(
            "count",
            1,
            Windows::tumbling(10),
            |n| *n,
            || 0u64,
            |sum, _| *sum += 1,
        )
        .sink(
            move |_| output.clone(),
            |(_, start, count), bytes| bytes.extend(format!("{start}:{count} ").into_bytes()),
        );
}

fn job(source: &LiveSource, timing: Option<Timing>, output: &MemoryOutput) -> Job {
    let program = Program::new(KeyGroups::new(4).expect("allowed"));
    let source = source.clone();
    let times = program.source("times", 1, 8, move |_| source.clone());
    count(
        match timing {
            Some(timing) => times.timed(|n| *n, timing),
            None => times.event_time(|n| *n, 0),
        },
        output,
    );
    program.job()
}

/// Runs until the source fails, and returns the output so far.
fn run(job: &Job, output: &MemoryOutput, storage: &mut MemoryStorage) -> String {
    let ended = Local::new(Protocol::AlignedCyclic, 1).run_on(job, storage);
    assert!(ended.is_err(), "its source is gone");
    String::from_utf8(output.bytes()).expect("text")
}

fn timing_with_clock(clock: &Clock, counters: &TimingCounters) -> Timing {
    let clock = clock.clone();
    Timing::new(0)
        .clock(move || clock.now(), 100)
        .count(counters)
}

#[test]
fn future_dated_outlier_does_not_close_windows() {
    for (wrong, ahead) in [(9_000, 1), (90, 0)] {
        let (clock, output, counters) = (
            Clock::default(),
            MemoryOutput::default(),
            TimingCounters::default(),
        );
        let records = [
            (1, 1),
            (2, 2),
            (3, wrong),
            (4, 4),
            (15, 15),
            (27, 27),
            (28, 12),
        ];
        let source = LiveSource::new(&clock, &records, 2_000);
        let job = job(&source, Some(timing_with_clock(&clock, &counters)), &output);
        let written = run(&job, &output, &mut MemoryStorage::default());
        assert_eq!(written, "0:3 10:1 ");
        assert_eq!((counters.ahead(), counters.late()), (ahead, 1));
    }
}

/// All timestamps are ahead of the clock, as on a machine in another time zone.
#[test]
fn uniform_clock_skew_drops_no_records() {
    let (clock, output, counters) = (
        Clock::default(),
        MemoryOutput::default(),
        TimingCounters::default(),
    );
    let records: Vec<_> = (0..30).map(|now| (now, now + 50)).collect();
    let source = LiveSource::new(&clock, &records, 2_000);
    let job = job(&source, Some(timing_with_clock(&clock, &counters)), &output);
    let written = run(&job, &output, &mut MemoryStorage::default());
    assert_eq!(written, "50:10 60:10 ");
    assert_eq!((counters.ahead(), counters.late()), (0, 0));
}

#[test]
fn watermark_advances_while_source_is_idle() {
    let (clock, output, counters) = (
        Clock::default(),
        MemoryOutput::default(),
        TimingCounters::default(),
    );
    // The timestamps lag far behind the clock, as they do when an old log is replayed.
    let source = LiveSource::new(&clock, &[(1_000, 1), (1_001, 2)], 1_007);
    let timing = || timing_with_clock(&clock, &counters).advance_when_idle(2);
    let mut storage = MemoryStorage::default();
    let first = job(&source, Some(timing()), &output);
    assert_eq!(run(&first, &output, &mut storage), "");
    // The second run resumes from the snapshot of the first.
    let longer = LiveSource::new(&clock, &[(1_000, 1), (1_001, 2)], 1_100);
    let second = job(&longer, Some(timing()), &output);
    assert_eq!(run(&second, &output, &mut storage), "0:2 ");
    // Without `advance_when_idle`, event time waits for the next record.
    let (output, source) = (
        MemoryOutput::default(),
        LiveSource::new(&clock, &[(1_000, 1)], 1_100),
    );
    let third = job(&source, Some(timing_with_clock(&clock, &counters)), &output);
    assert_eq!(run(&third, &output, &mut MemoryStorage::default()), "");
}

#[test]
fn recovers_from_far_future_watermark() {
    let (clock, output, counters) = (
        Clock::default(),
        MemoryOutput::default(),
        TimingCounters::default(),
    );
    let mut storage = MemoryStorage::default();
    let mut records = vec![(1, 1), (2, 9_000)];
    let before = job(&LiveSource::new(&clock, &records, 500), None, &output);
    assert_eq!(run(&before, &output, &mut storage), "0:1 ");
    records.extend([(501, 501), (502, 502), (515, 515)]);
    let source = LiveSource::new(&clock, &records, 1_000);
    let stays = job(&source, None, &output);
    assert_eq!(run(&stays, &output, &mut storage), "0:1 ");
    records.extend([(601, 601), (602, 602), (615, 615)]);
    let source = LiveSource::new(&clock, &records, 1_500);
    let recovers = job(&source, Some(timing_with_clock(&clock, &counters)), &output);
    assert_eq!(run(&recovers, &output, &mut storage), "0:1 600:2 ");
}

#[test]
fn pausing_at_end_of_input_keeps_windows_open() {
    let (output, mut storage) = (MemoryOutput::default(), MemoryStorage::default());
    for (end, expected) in [
        (25, "0:10 10:10 "),
        (25, "0:10 10:10 "),
        (40, "0:10 10:10 20:10 "),
    ] {
        let program = Program::new(KeyGroups::new(4).expect("allowed"));
        let numbers = program.source("times", 1, 8, move |_| Generator::new(0, 1, end, |n| n));
        count(numbers.event_time(|n| *n, 0), &output);
        let job = program.job().pause_at_end();
        let run = Local::new(Protocol::AlignedCyclic, 1).run_on(&job, &mut storage);
        run.expect("it ends");
        assert_eq!(String::from_utf8(output.bytes()).unwrap(), expected);
    }
}

#[test]
fn timestamp_outliers_do_not_close_windows() {
    // The outliers occur in the middle of an old log, at the start of an old log, and ahead of the
    // clock.
    for (now, position, burst) in [(500, 5, 1), (500, 0, 3), (30, 5, 40)] {
        let (clock, output, counters) = (
            Clock::default(),
            MemoryOutput::default(),
            TimingCounters::default(),
        );
        let mut records: Vec<_> = (0..25).map(|time| (now, time)).collect();
        records.splice(position..position, vec![(now, 120); burst]);
        let timing = timing_with_clock(&clock, &counters).confirm_jumps(2, 20);
        let job = job(
            &LiveSource::new(&clock, &records, 2_000),
            Some(timing),
            &output,
        );
        assert_eq!(
            run(&job, &output, &mut MemoryStorage::default()),
            "0:10 10:10 "
        );
        assert_eq!((counters.jumps(), counters.late()), (1, 0));
    }
}

#[test]
fn watermark_advances_with_the_clock_between_runs_that_pause_at_end() {
    for (start, expected) in [(5, "0:5 "), (500, "")] {
        let (clock, output) = (Clock::default(), MemoryOutput::default());
        let mut storage = MemoryStorage::default();
        for (elapsed, expected) in [(0, ""), (4, ""), (8, expected)] {
            clock.set(start + elapsed);
            let timing =
                timing_with_clock(&clock, &TimingCounters::default()).advance_when_recent(1, 100);
            let program = Program::new(KeyGroups::new(4).expect("allowed"));
            let times = program.source("times", 1, 8, |_| Generator::new(0, 1, 5, |n| n));
            count(times.timed(|n| *n, timing), &output);
            let job = program.job().pause_at_end();
            Local::new(Protocol::AlignedCyclic, 1)
                .run_on(&job, &mut storage)
                .unwrap();
            assert_eq!(output.bytes(), expected.as_bytes());
        }
    }
}
