//! Jobs on the threaded runtime, stopped at arbitrary points and restarted.
use std::fs;
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use chandy_lamport::{KeyGroups, MemoryStorage, Protocol, Storage};
use dataflow::{
    Continuous, Ended, FileOutput, Generator, Job, Lines, Local, Program, Report, Stopper,
    TaskError,
};

use crate::oracle::{collatz_steps, expected_collatz, write_debug_line};

const PROTOCOLS: [Protocol; 4] = [
    Protocol::AlignedCyclic,
    Protocol::Unaligned,
    Protocol::AlignedWithTimeout { timeout: 1 },
    Protocol::StopTheWorld,
];
const NUMBERS: u64 = 30_000;

fn program() -> Program {
    Program::new(KeyGroups::new(64).expect("allowed"))
}

/// Builds a job that computes running sums. Each operator has one task, so the output order is
/// deterministic.
fn sums(output: &Path) -> Job {
    let output = output.to_owned();
    let program = program();
    program
        .source("numbers", 1, 64, |_| Generator::new(0, 1, NUMBERS, |n| n))
        .key_by(|n| n % 101)
        .stateful(
            "sum",
            1,
            || 0u64,
            |key, sum, n, out| {
                *sum += n;
                out.push((*key, *sum));
            },
        )
        .sink(move |_| FileOutput::new(&output), write_debug_line);
    program.job()
}

fn expected_sums() -> String {
    let mut sums = [0; 101];
    let line = |n: u64| {
        let key = n % 101;
        let sum = &mut sums[usize::try_from(key).unwrap()];
        *sum += n;
        format!("{:?}\n", (key, *sum))
    };
    (0..NUMBERS).map(line).collect()
}

fn fast_snapshots(protocol: Protocol) -> Continuous {
    Continuous {
        protocol,
        interval: Duration::from_millis(5),
        ..Continuous::new()
    }
}

/// A storage that several runs share, like a disk.
#[derive(Clone, Debug, Default)]
struct Disk {
    files: std::sync::Arc<std::sync::Mutex<MemoryStorage>>,
    /// The storage's capacity limit, if any.
    free_bytes: Option<usize>,
    /// The simulated time that it takes to write a file.
    delay: Duration,
}

impl Storage for Disk {
    type Error = io::Error;

    fn put(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        thread::sleep(self.delay);
        if let Some(free_bytes) = &mut self.free_bytes {
            *free_bytes = free_bytes
                .checked_sub(bytes.len())
                .ok_or_else(|| io::Error::from(io::ErrorKind::StorageFull))?;
        }
        let Ok(()) = self.files.lock().unwrap().put(name, bytes);
        Ok(())
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Ok(read) = self.files.lock().unwrap().read(name);
        Ok(read)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let Ok(names) = self.files.lock().unwrap().names();
        Ok(names)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        let Ok(()) = self.files.lock().unwrap().delete(name);
        Ok(())
    }
}

/// Runs a job to completion, stopping and restarting it whenever the output has grown by `step`
/// bytes.
fn run_with_stops(job: &Job, continuous: &Continuous, output: &Path, step: u64) -> Vec<Report> {
    let disk = Disk::default();
    let mut reports = Vec::new();
    loop {
        let stopper = Stopper::default();
        let length = || fs::metadata(output).map_or(0, |file| file.len());
        let enough = length() + step;
        let report = thread::scope(|scope| {
            let run = scope.spawn(|| continuous.run(job, disk.clone(), &stopper));
            while length() < enough && !run.is_finished() {
                thread::yield_now();
            }
            stopper.stop();
            run.join().expect("no panic").expect("no error")
        });
        let ended = report.ended;
        reports.push(report);
        if ended == Ended::Finished {
            return reports;
        }
    }
}

#[test]
fn file_sink_is_exactly_once_across_crashes() {
    let directory = tempfile::tempdir().unwrap();
    for protocol in PROTOCOLS {
        let output = directory.path().join("sums");
        let job = sums(&output);
        let reports = run_with_stops(&job, &fast_snapshots(protocol), &output, 50_000);
        assert!(
            reports
                .iter()
                .skip(1)
                .all(|report| report.restored.is_some())
        );
        let written = fs::read_to_string(&output).unwrap();
        assert!(
            written == expected_sums(),
            "{protocol:?}, {} runs",
            reports.len()
        );
        fs::remove_file(&output).unwrap();
    }
}

#[test]
fn lines_of_a_file_are_counted_by_several_tasks() {
    let directory = tempfile::tempdir().unwrap();
    let input = directory.path().join("input");
    let text: String = (0..20_000u64)
        .map(|n| format!("w{} w{}\n", n % 13, n % 7))
        .collect();
    fs::write(&input, text).unwrap();
    for protocol in PROTOCOLS {
        let outputs: Vec<_> = (0..2)
            .map(|n| directory.path().join(format!("count-{n}")))
            .collect();
        let (input, sinks) = (input.clone(), outputs.clone());
        let program = program();
        program
            .source("lines", 1, 32, move |_| Lines::of(&input))
            .rebalance("split", 2)
            .flat_map(|line, words| words.extend(line.split(' ').map(str::to_owned)))
            .key_by(String::clone)
            .stateful(
                "count",
                2,
                || 0u64,
                |word, count, _, out| {
                    *count += 1;
                    out.push((word.clone(), *count));
                },
            )
            .sink(
                move |task| FileOutput::new(&sinks[task as usize]),
                write_debug_line,
            );
        let reports = run_with_stops(
            &program.job(),
            &fast_snapshots(protocol),
            &outputs[0],
            100_000,
        );
        let mut lines: Vec<_> = outputs
            .iter()
            .flat_map(|path| {
                fs::read_to_string(path)
                    .unwrap()
                    .lines()
                    .map(str::to_owned)
                    .collect::<Vec<_>>()
            })
            .collect();
        lines.sort();
        let count = |word: u64| {
            let times = |of| (20_000 - word).div_ceil(of);
            times(13) + if word < 7 { times(7) } else { 0 }
        };
        let mut expected: Vec<_> = (0..13)
            .flat_map(|word| {
                (1..=count(word)).map(move |n| format!("{:?}", (format!("w{word}"), n)))
            })
            .collect();
        expected.sort();
        assert!(lines == expected, "{protocol:?}, {} runs", reports.len());
        outputs
            .iter()
            .for_each(|path| fs::remove_file(path).unwrap());
    }
}

#[test]
fn cyclic_job_finishes_once_all_records_have_left_the_loop() {
    let end = test_support::sized(200, 2_000);
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("collatz");
    let sink = output.clone();
    let program = program();
    let numbers = program.source("numbers", 1, 16, move |_| {
        Generator::new(1, 1, end, |n| (n, n, 0u64))
    });
    collatz_steps(numbers, 2)
        .rebalance("write", 1)
        .sink(move |_| FileOutput::new(&sink), write_debug_line);
    let job = program.job();
    for protocol in PROTOCOLS {
        run_with_stops(&job, &fast_snapshots(protocol), &output, 4 * end);
        let text = fs::read_to_string(&output).unwrap();
        let lines = crate::outputs::sorted(text.lines().map(str::to_owned));
        assert_eq!(lines, expected_collatz(end), "{protocol:?}");
        assert!(lines.contains(&"(27, 111)".into()));
        fs::remove_file(&output).unwrap();
    }
}

#[test]
fn full_disk_fails_without_data_loss() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("sums");
    let job = sums(&output);
    let files = Disk::default().files;
    let small = Disk {
        files: files.clone(),
        free_bytes: Some(10_000),
        ..Disk::default()
    };
    let error = fast_snapshots(Protocol::AlignedCyclic).run(&job, small, &Stopper::default());
    let error = error.expect_err("the disk is full");
    assert!(matches!(error, TaskError::Io { .. }));
    let source = std::error::Error::source(&error).map(ToString::to_string);
    assert!(
        source.is_some_and(|text| text.contains("no storage space")),
        "{error}"
    );
    let disk = Disk {
        files,
        ..Disk::default()
    };
    fast_snapshots(Protocol::AlignedCyclic)
        .run(&job, disk, &Stopper::default())
        .unwrap();
    assert!(fs::read_to_string(&output).unwrap() == expected_sums());
}

/// A snapshot is requested every millisecond, but writing each file takes five milliseconds.
#[test]
fn snapshots_do_not_overlap_on_slow_disk() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("sums");
    let job = sums(&output);
    let disk = Disk {
        delay: Duration::from_millis(5),
        ..Disk::default()
    };
    let continuous = Continuous {
        interval: Duration::from_millis(1),
        ..Continuous::new()
    };
    let began = Instant::now();
    let report = continuous.run(&job, disk, &Stopper::default()).unwrap();
    let one_by_one: Duration = report.snapshots.iter().sum();
    assert!(
        one_by_one <= began.elapsed() && report.failed == 0,
        "{report:?}"
    );
    assert!(fs::read_to_string(&output).unwrap() == expected_sums());
}

#[test]
fn snapshot_timeout_fails_without_data_loss() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("sums");
    let job = sums(&output);
    let mut disk = Disk {
        delay: Duration::from_millis(50),
        ..Disk::default()
    };
    let short_timeout = Continuous {
        timeout: Duration::from_millis(10),
        ..fast_snapshots(Protocol::AlignedCyclic)
    };
    let error = short_timeout.run(&job, disk.clone(), &Stopper::default());
    let error = error.expect_err("no snapshot is complete in time");
    let source = std::error::Error::source(&error).map(ToString::to_string);
    assert_eq!(source.as_deref(), Some("snapshots do not complete"));
    disk.delay = Duration::ZERO;
    fast_snapshots(Protocol::AlignedCyclic)
        .run(&job, disk, &Stopper::default())
        .unwrap();
    assert!(fs::read_to_string(&output).unwrap() == expected_sums());
}

#[test]
fn missing_source_fails_without_data_loss() {
    let directory = tempfile::tempdir().unwrap();
    let (input, output) = (
        directory.path().join("input"),
        directory.path().join("output"),
    );
    let (from, to) = (input.clone(), output.clone());
    let program = program();
    program
        .source("lines", 1, 32, move |_| Lines::of(&from))
        .sink(move |_| FileOutput::new(&to), write_debug_line);
    let job = program.job();
    let disk = Disk::default();
    let run =
        || fast_snapshots(Protocol::AlignedCyclic).run(&job, disk.clone(), &Stopper::default());
    let error = run().expect_err("there is no such file");
    assert!(error.to_string().contains("input"), "{error}");
    fs::write(&input, "one\ntwo\n").unwrap();
    run().unwrap();
    fs::write(&input, "one\ntwo\nthree\n").unwrap();
    run().unwrap();
    assert_eq!(
        fs::read_to_string(&output).unwrap(),
        "\"one\"\n\"two\"\n\"three\"\n"
    );
    fs::write(&input, "on").unwrap();
    assert!(run().is_err(), "the file is not the one that was read");
}

#[test]
fn user_panic_becomes_error() {
    let program = program();
    program
        .source("numbers", 1, 8, |_| Generator::new(0, 1, 100, |n| n))
        .map(|n| assert!(n < 50, "a bug of the program"))
        .for_each(|_| |_: Vec<()>| ());
    let run = Continuous::new().run(
        &program.job(),
        MemoryStorage::default(),
        &Stopper::default(),
    );
    assert!(matches!(run, Err(TaskError::Panicked)));
}

/// `Local` can resume from a snapshot that `Continuous` wrote.
#[test]
fn local_runtime_resumes_from_snapshot_of_continuous_runtime() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("sums");
    let job = sums(&output);
    let disk = Disk::default();
    let stopper = Stopper::default();
    thread::scope(|scope| {
        let run =
            scope.spawn(|| fast_snapshots(Protocol::Unaligned).run(&job, disk.clone(), &stopper));
        while fs::metadata(&output).map_or(0, |file| file.len()) < 10_000 && !run.is_finished() {
            thread::yield_now();
        }
        stopper.stop();
        run.join().expect("no panic").expect("no error");
    });
    let mut storage = disk.files.lock().unwrap();
    Local::new(Protocol::AlignedCyclic, 1)
        .run_on(&job, &mut storage)
        .unwrap();
    assert!(fs::read_to_string(&output).unwrap() == expected_sums());
}
