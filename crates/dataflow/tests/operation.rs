//! Stops with a savepoint, and live metrics.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use chandy_lamport::savepoint::{self, SavepointError};
use chandy_lamport::{KeyGroups, MemoryStorage, Protocol};
use dataflow::{
    Continuous, Durable, Ended, Generator, Job, Local, MemoryOutput, MicroBatch, Program,
    Replicated, Stopper, TaskError, Timing, Windows,
};
use metrics_exporter_prometheus::PrometheusBuilder;

use crate::leader_proxy;
use crate::oracle::{lines, write_debug_line};
use crate::ordered_input::Input;
use crate::outputs::sorted;
use crate::processes::{process, two_addresses};
use crate::shared_storage::SharedStorage;

const SAVEPOINT: &str = "upgrade";

/// A job that writes each number, and their count in each window of 100.
#[derive(Default)]
struct Case {
    has_cycle: bool,
    storage: SharedStorage,
    output: MemoryOutput,
    stopper: Stopper,
    /// How many numbers all runs have read.
    read: Arc<AtomicU64>,
}

impl Case {
    /// The source asks for the savepoint when it reads the number 250.
    fn job(&self, end: u64, tasks: u32) -> Job {
        let (stopper, read) = (self.stopper.clone(), self.read.clone());
        let number = move |n| {
            read.fetch_add(1, Ordering::Relaxed);
            if n == 250 {
                stopper.stop_with_savepoint(SAVEPOINT);
            }
            n
        };
        let program = Program::new(KeyGroups::new(16).expect("allowed"));
        let open = move |_| Generator::new(0, 1, end, number.clone());
        let mut numbers = program.source("numbers", 1, 7, open).event_time(|n| *n, 50);
        if self.has_cycle {
            numbers = crate::time_flow::cycle(numbers);
        }
        let (numbers, copy) = numbers.rebalance("spread", tasks).fork("copy");
        let (windows, add) = (Windows::tumbling(100), |count: &mut u64, _| *count += 1);
        let keyed = numbers.key_by(|n| n / 100);
        let counts = keyed.window("count", tasks, windows, |n| *n, || 0, add);
        let counts = counts.map(|(_, start, count)| (start, count));
        let output = self.output.clone();
        let all = counts.union(copy.map(|n| (n, 0))).rebalance("write", 1);
        all.sink(move |_| output.clone(), write_debug_line);
        program.job()
    }

    /// Checks that the output has all numbers before `end`, and the windows before `closed`.
    fn assert_output(&self, end: u64, closed: u64) {
        let starts = (0..closed).step_by(100);
        let counts = starts.map(|start| (start, (end - start).min(100)));
        let all = counts.chain((0..end).map(|n| (n, 0)));
        let expected = sorted(all.map(|record| format!("{record:?}")));
        assert_eq!(lines(std::slice::from_ref(&self.output)), expected);
    }

    /// Stops an endless job with `run`, and checks its savepoint.
    fn check(&self, run: impl FnOnce(&Job) -> Ended) {
        assert_eq!(run(&self.job(u64::MAX, 2)), Ended::Stopped);
        self.check_savepoint();
    }

    /// Checks the output of the stopped job, and continues from its savepoint with three tasks.
    fn check_savepoint(&self) {
        let read = self.read.load(Ordering::Relaxed);
        self.assert_output(read, (read - 1 - 50) / 100 * 100);

        let mut storage = self.storage.clone();
        savepoint::restore(&mut storage, SAVEPOINT).unwrap();
        let end = read + 130;
        let next = Continuous::new().run(&self.job(end, 3), storage, &Stopper::default());
        assert_eq!(next.unwrap().ended, Ended::Finished);
        assert_eq!(self.read.load(Ordering::Relaxed), end);
        self.assert_output(end, end);
    }
}

fn micro_batches() -> MicroBatch {
    MicroBatch {
        context: rdd::Context::local(1).unwrap(),
        interval: Duration::ZERO,
        reads_max: 4,
    }
}

#[test]
fn savepoint_has_no_records_in_flight_under_any_protocol() {
    let protocols = [
        Protocol::AlignedCyclic,
        Protocol::Unaligned,
        Protocol::StopTheWorld,
    ];
    for protocol in protocols {
        for (has_cycle, millis) in [(false, 1), (true, 1), (true, 1_000_000)] {
            let case = Case {
                has_cycle,
                ..Case::default()
            };
            let runtime = Continuous {
                protocol,
                interval: Duration::from_millis(millis),
                ..Continuous::new()
            };
            let storage = case.storage.clone();
            case.check(|job| runtime.run(job, storage, &case.stopper).unwrap().ended);
        }
    }
}

#[test]
fn any_process_can_ask_for_the_savepoint() {
    for asking in 0..2 {
        let case = Case {
            has_cycle: true,
            ..Case::default()
        };
        let addresses = &two_addresses();
        let run = |job: &Job, own| {
            let processes = process(addresses, own);
            let stopper = (own == asking).then(|| case.stopper.clone());
            let report = processes.run(job, case.storage.clone(), &stopper.unwrap_or_default());
            report.unwrap().ended
        };
        case.check(|job| {
            thread::scope(|scope| {
                scope.spawn(|| assert_eq!(run(job, 1), Ended::Stopped));
                run(job, 0)
            })
        });
    }
}

/// The last process takes part in the final snapshot when the markers arrive. It learns of that
/// snapshot and of the stop only after the other two have stopped their tasks.
#[test]
fn savepoint_succeeds_if_markers_overtake_commands() {
    let case = Case::default();
    let addresses = crate::processes::addresses();
    let listener = TcpListener::bind((addresses[0].ip(), 0)).unwrap();
    let (proxy, is_done) = (listener.local_addr().unwrap(), AtomicBool::new(false));
    let run = |job: &Job, own| {
        let mut addresses = addresses.clone();
        if own == 2 {
            addresses[0] = proxy;
        }
        let report = process(&addresses, own).run(job, case.storage.clone(), &case.stopper);
        report.map(|report| report.ended)
    };
    let job = &case.job(u64::MAX, 3);
    let results = thread::scope(|scope| {
        scope.spawn(|| leader_proxy::run(&listener, addresses[0], &is_done));
        let runs = [0, 1, 2].map(|own| scope.spawn(move || run(job, own)));
        let results = runs.map(thread::ScopedJoinHandle::join);
        is_done.store(true, Ordering::Relaxed);
        TcpStream::connect(proxy).unwrap();
        results
    });
    for result in results {
        assert_eq!(result.unwrap().unwrap(), Ended::Stopped);
    }
    case.check_savepoint();
}

#[test]
fn micro_batches_stop_with_a_savepoint() {
    let case = Case::default();
    case.check(|job| {
        let report = micro_batches().run(job, &mut case.storage.clone(), &case.stopper);
        report.unwrap().ended
    });
}

#[test]
fn savepoint_of_stateless_workers_continues_in_another_runtime() {
    let case = Case::default();
    case.check(|job| {
        let report = Durable::new(2).run(job, case.storage.clone(), &case.stopper);
        report.unwrap().ended
    });
}

fn savepoint_error(error: TaskError) -> SavepointError<String> {
    let TaskError::Io { source, .. } = error else {
        panic!("{error:?}");
    };
    source.downcast().unwrap()
}

#[test]
fn savepoint_is_never_replaced_and_the_job_continues_without_it() {
    type Run = fn(&Job, SharedStorage, &Stopper) -> Result<Ended, TaskError>;
    let runtimes: [Run; 3] = [
        |job, storage, stopper| Ok(Continuous::new().run(job, storage, stopper)?.ended),
        |job, storage, stopper| Ok(Durable::new(2).run(job, storage, stopper)?.ended),
        |job, mut storage, stopper| Ok(micro_batches().run(job, &mut storage, stopper)?.ended),
    ];
    for runtime in runtimes {
        let case = Case::default();
        let run =
            |end, stopper: &Stopper| runtime(&case.job(end, 2), case.storage.clone(), stopper);
        run(u64::MAX, &case.stopper).unwrap();
        let error = savepoint_error(run(u64::MAX, &case.stopper).unwrap_err());
        assert_eq!(error, SavepointError::Exists(SAVEPOINT.into()));

        let invalid = Stopper::default();
        invalid.stop_with_savepoint("a/b");
        let error = savepoint_error(run(u64::MAX, &invalid).unwrap_err());
        assert_eq!(error, SavepointError::Name("a/b".into()));

        let end = case.read.load(Ordering::Relaxed) + 10;
        assert_eq!(run(end, &Stopper::default()).unwrap(), Ended::Finished);
        assert_eq!(case.read.load(Ordering::Relaxed), end);
        case.assert_output(end, end);
    }
}

#[test]
fn replicas_refuse_a_savepoint() {
    let case = Case::default();
    let stoppers = [case.stopper.clone(), case.stopper.clone()];
    let result = Replicated::new().run(&case.job(u64::MAX, 2), &stoppers);
    let error = savepoint_error(result.unwrap_err()).to_string();
    assert!(error.starts_with("replicas have no storage"), "{error}");
}

/// Calls `run`, and returns the lines of the metrics that it has recorded, without their prefix.
fn metrics_of<R>(run: impl FnOnce() -> R) -> (R, Vec<String>) {
    let recorder = PrometheusBuilder::new().build_recorder();
    let result = metrics::with_local_recorder(&recorder, run);
    let page = recorder.handle().render();
    let samples = page
        .lines()
        .filter_map(|line| line.strip_prefix("dataflow_"));
    (result, sorted(samples.map(str::to_owned)))
}

#[test]
fn metrics_show_records_drops_and_watermarks() {
    let program = Program::new(KeyGroups::new(16).expect("allowed"));
    let time = |n| match n {
        90 | 91 => 0,
        92 => 5_000,
        n => n,
    };
    let times = program.source("times", 1, 4, move |_| Generator::new(0, 1, 100, time));
    let times = times.timed(|time| *time, Timing::new(4).clock(|| 1_000, 60));
    let (times, copy) = times.fork("copy");
    copy.filter(|time| *time < 3).for_each(|_| drop);
    let (keyed, windows) = (times.key_by(|_| ()), Windows::tumbling(10));
    let counts = keyed.window("count", 1, windows, |time| *time, || (), |(), _| {});
    counts.rebalance("write", 1).for_each(|_| drop);
    let job = program.job();

    let (_, found) = metrics_of(|| Local::new(Protocol::Aligned, 1).run(&job).unwrap());
    let mut expected = vec![
        r#"records_dropped_total{operator="count",task="0",reason="late"} 2"#.to_owned(),
        r#"records_dropped_total{operator="times",task="0",reason="ahead"} 1"#.to_owned(),
    ];
    for (operator, records_in, records_out, watermark) in [
        ("times", 100, 2 * 99, 95),
        ("copy", 99, 5, 95),
        ("count", 99, 10, 95),
        // The window from 90 is still open at 95.
        ("write", 10, 10, 90),
    ] {
        let labels = format!("{{operator=\"{operator}\",task=\"0\"}}");
        expected.extend([
            format!("records_in_total{labels} {records_in}"),
            format!("records_out_total{labels} {records_out}"),
            format!("watermark{labels} {watermark}"),
            format!("watermark_lag{labels} {}", 1_000 - watermark),
        ]);
    }
    assert_eq!(found, sorted(expected.into_iter()));
}

#[test]
fn metrics_of_snapshots_match_the_report() {
    type Run = fn(&Job) -> (u64, u64);
    let runtimes: [Run; 3] = [
        |job| {
            let report = Continuous::new().run(job, MemoryStorage::default(), &Stopper::default());
            let report = report.unwrap();
            (report.snapshots.len() as u64, report.bytes)
        },
        |job| {
            let report = Durable::new(1).run(job, SharedStorage::default(), &Stopper::default());
            (report.as_ref().unwrap().steps, report.unwrap().bytes)
        },
        |job| {
            let report =
                micro_batches().run(job, &mut MemoryStorage::default(), &Stopper::default());
            let report = report.unwrap();
            (report.batches.len() as u64, report.bytes)
        },
    ];
    for runtime in runtimes {
        let ((count, bytes), found) = metrics_of(|| runtime(&Case::default().job(200, 1)));
        assert!(count > 0 && bytes > 0);
        for line in [
            format!("snapshots_total {count}"),
            format!("snapshot_seconds_count {count}"),
            format!("snapshot_bytes_total {bytes}"),
            "snapshot_failures_total 0".into(),
        ] {
            assert!(found.contains(&line), "{line} is not in {found:?}");
        }
    }
}

/// Returns the value of the sample that begins with `name`.
#[track_caller]
fn sample(samples: &[String], name: &str) -> f64 {
    let value = samples.iter().find_map(|line| line.strip_prefix(name));
    let value = value.unwrap_or_else(|| panic!("{name} is not in {samples:?}"));
    value.trim().parse().unwrap()
}

#[test]
fn metrics_show_which_split_holds_the_watermark() {
    for (timing, expected) in [
        (Timing::new(0), [0.0, 0.0, 1.0]),
        (Timing::new(0).idle_after(1), [0.0; 3]),
    ] {
        let topic = Input::new(vec![vec![5, 50], vec![7], vec![]], true, 0);
        topic.world().kill_at = 200;
        let program = Program::new(KeyGroups::new(16).expect("allowed"));
        let times = program.split_source("topic", 1, 4, topic);
        times.timed(|time| *time, timing).for_each(|_| drop);
        let job = program.job();
        let (_, found) = metrics_of(|| Local::new(Protocol::Aligned, 1).run(&job).unwrap_err());
        let holds = |split| {
            let labels = format!("{{operator=\"topic\",task=\"0\",split=\"{split}\"}}");
            sample(&found, &format!("split_holds_watermark{labels}"))
        };
        assert_eq!([0, 1, 2].map(holds), expected);
    }
}

#[test]
fn metrics_show_the_size_of_the_state_and_backpressure() {
    let program = Program::new(KeyGroups::new(16).expect("allowed"));
    let numbers = program.source("numbers", 1, 1, |_| Generator::new(0, 1, 100, |n| n));
    let init = || "x".repeat(1_000);
    let kept = numbers
        .key_by(|n| *n)
        .stateful("keep", 1, init, |_, _, n, out| out.push(n));
    kept.for_each(|_| drop);
    let job = program.job();
    let state = r#"state_bytes{operator="keep",task="0"}"#;
    let backpressure =
        |name| format!("backpressure_microseconds_total{{operator=\"{name}\",task=\"0\"}}");

    // The source fills its output in each turn, and waits while the other task runs.
    let continuous = Continuous {
        capacity: 1,
        increments_max: 0,
        ..Continuous::new()
    };
    let stopper = Stopper::default();
    let (_, found) = metrics_of(|| continuous.run(&job, MemoryStorage::default(), &stopper));
    assert!((100_000.0..110_000.0).contains(&sample(&found, state)));
    assert!(sample(&found, &backpressure("numbers")) > 0.0);
    assert_eq!(sample(&found, &backpressure("keep")), 0.0);

    let mut storage = MemoryStorage::default();
    let (_, found) = metrics_of(|| micro_batches().run(&job, &mut storage, &stopper));
    assert!((100_000.0..110_000.0).contains(&sample(&found, state)));
}
