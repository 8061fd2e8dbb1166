//! Runs the same job on several runtimes, with failures.
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;
use std::{fs, io, thread};

use chandy_lamport::{Directory, KeyGroups, MemoryStorage, Storage};
use dataflow::{
    Continuous, Ended, FileOutput, Generator, Job, Lines, MemoryOutput, MicroBatch, Poll, Program,
    Replicated, Source, Stopper, TaskError, Windows,
};
use rdd::executor::Faults;
use rdd::{Context, ThreadOptions, Threads};

use crate::oracle::{lines, write_debug_line};

const NUMBERS: u64 = 3_000;

/// Builds a job that computes windowed sums, with two source tasks, two stateful tasks and one sink
/// task.
fn job(output: &MemoryOutput) -> Job {
    job_stopping_at(output, NUMBERS, &Stopper::default())
}

/// Like `job`, but stops the run when the source emits the number `at`.
fn job_stopping_at(output: &MemoryOutput, at: u64, stopper: &Stopper) -> Job {
    let (output, stopper) = (output.clone(), stopper.clone());
    let program = Program::new(KeyGroups::new(16).expect("allowed"));
    program
        .source("numbers", 2, 32, |task| {
            Generator::new(task.into(), 2, NUMBERS, |n| n)
        })
        .map(move |n| {
            if n == at {
                stopper.stop();
            }
            n
        })
        .event_time(|n| *n, 64)
        .key_by(|n| n % 9)
        .window(
            "sum",
            2,
            Windows::tumbling(100),
            |n| *n,
            || 0u64,
            |sum, n| *sum += n,
        )
        .rebalance("write", 1)
        .sink(move |_| output.clone(), write_debug_line);
    program.job()
}

fn expected_lines() -> Vec<String> {
    let mut lines = Vec::new();
    for start in (0..NUMBERS).step_by(100) {
        for key in 0..9 {
            let sum: u64 = (start..start + 100).filter(|n| n % 9 == key).sum();
            lines.push(format!("{:?}", (key, start, sum)));
        }
    }
    lines.sort();
    lines
}

fn batches(context: Context) -> MicroBatch {
    MicroBatch {
        context,
        interval: Duration::ZERO,
        reads_max: 4,
    }
}

#[test]
fn micro_batches_survive_worker_loss() {
    let output = MemoryOutput::default();
    let threads = Threads::new(ThreadOptions {
        workers: 2,
        faults: Faults {
            lose_worker_at: Some(20),
            ..Faults::default()
        },
        ..ThreadOptions::default()
    });
    let threads = Arc::new(threads.unwrap());
    let batches = batches(Context::new(threads.clone(), 2));
    let mut storage = MemoryStorage::default();
    let report = batches
        .run(&job(&output), &mut storage, &Stopper::default())
        .unwrap();
    assert_eq!(report.ended, Ended::Finished);
    assert_eq!(threads.counters().workers_lost, 1);
    assert_eq!(lines(&[output]), expected_lines());
}

#[test]
fn micro_batches_survive_driver_loss() {
    let output = MemoryOutput::default();
    let mut storage = MemoryStorage::default();
    for (run, at) in [500, 1_500, NUMBERS].into_iter().enumerate() {
        let stopper = Stopper::default();
        let job = job_stopping_at(&output, at, &stopper);
        let batches = batches(Context::local(1).unwrap());
        let report = batches.run(&job, &mut storage, &stopper).unwrap();
        let ended = if at < NUMBERS {
            Ended::Stopped
        } else {
            Ended::Finished
        };
        assert_eq!((report.ended, report.restored.is_some()), (ended, run > 0));
    }
    assert_eq!(lines(&[output]), expected_lines());
}

/// Runs the job with `threads` threads per replica, and returns its output. The replica `lost`, if
/// given, is stopped during the run.
fn run_replicated(threads: usize, lost: Option<usize>) -> Vec<u8> {
    let output = MemoryOutput::default();
    let stoppers = [Stopper::default(), Stopper::default()];
    let job = job(&output);
    let replicated = Replicated {
        interval: Duration::ZERO,
        ..Replicated::new()
    };
    let report = thread::scope(|scope| {
        let run = scope.spawn(|| replicated.run_on_threads(threads, &job, &stoppers));
        while lost.is_some() && output.bytes().len() < 1_000 && !run.is_finished() {
            thread::yield_now();
        }
        lost.into_iter().for_each(|lost| stoppers[lost].stop());
        run.join().expect("no panic").expect("no error")
    });
    assert!(report.lost <= lost.iter().len());
    assert_eq!(report.ended, Ended::Finished);
    output.bytes()
}

#[test]
fn replicas_agree_and_survive_single_loss() {
    let reference = MemoryOutput::default();
    Replicated::new().run(&job(&reference), &[]).unwrap();
    assert_eq!(lines(std::slice::from_ref(&reference)), expected_lines());
    // The job has five tasks, so this covers both fewer and more threads than tasks.
    for threads in [1, 2, 3, 8] {
        for lost in [None, Some(0), Some(1)] {
            assert!(
                run_replicated(threads, lost) == reference.bytes(),
                "the same bytes on {threads} threads, whichever replica is lost: {lost:?}"
            );
        }
    }
}

/// A panic on one thread fails that thread's whole replica, and the other replica does not wait for
/// it.
#[test]
fn thread_panic_fails_only_its_replica() {
    let output = MemoryOutput::default();
    let panics = Arc::new(AtomicBool::new(true));
    let program = Program::new(KeyGroups::new(16).expect("allowed"));
    program
        .source("numbers", 2, 32, |task| {
            Generator::new(task.into(), 2, NUMBERS, |n| n)
        })
        .rebalance("panics", 2)
        .map(move |n| {
            let panics = n == NUMBERS / 2 && panics.swap(false, Ordering::Relaxed);
            assert!(!panics, "as it should, once");
            n
        })
        .rebalance("write", 1)
        .sink(
            {
                let output = output.clone();
                move |_| output.clone()
            },
            write_debug_line,
        );
    let job = program.job();
    let report = Replicated::new().run_on_threads(3, &job, &[]).unwrap();
    assert_eq!((report.ended, report.lost), (Ended::Finished, 1));
    let mut numbers: Vec<u64> = lines(&[output])
        .iter()
        .map(|line| line.parse().unwrap())
        .collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..NUMBERS));
}

#[test]
fn losing_all_replicas_stops_job() {
    let stoppers = [Stopper::default(), Stopper::default()];
    stoppers.iter().for_each(Stopper::stop);
    let report = Replicated::new()
        .run(&job(&MemoryOutput::default()), &stoppers)
        .unwrap();
    assert_eq!((report.ended, report.lost), (Ended::Stopped, 2));
}

type Read = Box<dyn FnMut(&mut Vec<u64>, usize) -> Poll + Send>;

struct FnSource {
    split: u32,
    read: Read,
}

impl Source for FnSource {
    type Item = u64;

    fn read(&mut self, records: &mut Vec<u64>, max: usize) -> Result<Poll, TaskError> {
        Ok((self.read)(records, max))
    }

    fn cursor(&self) -> Vec<u8> {
        Vec::new()
    }

    fn seek(&mut self, _: &[u8]) -> Result<(), TaskError> {
        Err(TaskError::Snapshot)
    }

    fn splits(&self) -> Vec<u32> {
        vec![self.split]
    }
}

/// Builds a job that copies the sources `open(replica, task)` to its output.
fn copy_job(
    tasks: u32,
    open: impl Fn(u32, u32) -> FnSource + Send + Sync + 'static,
) -> (Job, MemoryOutput) {
    let output = MemoryOutput::default();
    let (sink, opened) = (output.clone(), AtomicU32::new(0));
    let program = Program::new(KeyGroups::new(16).expect("allowed"));
    program
        .source("numbers", tasks, 4, move |task| {
            open(opened.fetch_add(1, Ordering::Relaxed) / tasks, task)
        })
        .rebalance("write", 1)
        .sink(move |_| sink.clone(), write_debug_line);
    (program.job(), output)
}

/// Returns a source of 0, 1 and 2, which reports its end together with the last record.
fn three_numbers() -> FnSource {
    let mut numbers = 0..3;
    let read: Read = Box::new(move |records, max| {
        records.extend(numbers.by_ref().take(max));
        if numbers.is_empty() {
            Poll::Ended
        } else {
            Poll::Emitted
        }
    });
    FnSource { split: 0, read }
}

#[test]
fn follower_replica_handles_end_of_input_with_last_records() {
    let (job, output) = copy_job(1, |_, _| three_numbers());
    assert_eq!(Replicated::new().run(&job, &[]).unwrap().lost, 0);
    assert_eq!(output.bytes(), b"0\n1\n2\n");
}

#[test]
fn idle_follower_replica_loses_no_records_and_can_be_stopped() {
    for stops in [false, true] {
        let stoppers = [Stopper::default(), Stopper::default()];
        let stopper = stoppers[1].clone();
        let (job, output) = copy_job(1, move |replica, _| {
            let mut source = three_numbers();
            if replica == 0 {
                return source;
            }
            let (stopper, mut is_idle) = (stopper.clone(), false);
            let read: Read = Box::new(move |records, max| {
                // Report idle when asked for a full batch of 4, which happens only if this replica
                // would decide the batch size. It must then repeat the other replica's reads.
                if max == 4 {
                    return Poll::Idle;
                }
                if stops {
                    stopper.stop();
                }
                is_idle = stops || !is_idle;
                if is_idle {
                    Poll::Idle
                } else {
                    (source.read)(records, 1)
                }
            });
            FnSource { split: 0, read }
        });
        let report = Replicated::new().run(&job, &stoppers).unwrap();
        assert_eq!((report.ended, report.lost), (Ended::Finished, stops.into()));
        assert_eq!(output.bytes(), b"0\n1\n2\n");
    }
}

#[test]
fn replicated_job_is_correct_with_unlimited_run_ahead() {
    let output = MemoryOutput::default();
    let replicated = Replicated {
        ahead_max: u64::MAX,
        ..Replicated::new()
    };
    assert_eq!(replicated.run(&job(&output), &[]).unwrap().lost, 0);
    assert_eq!(lines(&[output]), expected_lines());
}

/// A storage whose first `put` fails after it has written the file.
struct FailsOnce {
    directory: Directory,
    has_failed: bool,
}

impl Storage for FailsOnce {
    type Error = io::Error;

    fn put(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.directory.put(name, bytes)?;
        if std::mem::replace(&mut self.has_failed, true) {
            Ok(())
        } else {
            Err(io::ErrorKind::TimedOut.into())
        }
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.directory.read(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.directory.names()
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.directory.delete(name)
    }
}

#[test]
fn failed_snapshot_leaves_no_files() {
    let path = tempfile::tempdir().unwrap();
    let directory = Directory::open(path.path()).unwrap();
    let storage = FailsOnce {
        directory: directory.clone(),
        has_failed: false,
    };
    let output = MemoryOutput::default();
    let report = Continuous::new().run(&job(&output), storage, &Stopper::default());
    assert_eq!(report.unwrap().failed, 1);
    assert_eq!(lines(&[output]), expected_lines());
    let names = directory.names().unwrap();
    assert!(
        !names.iter().any(|name| name.ends_with("-1.0")),
        "{names:?}"
    );
}

#[test]
fn job_fails_if_all_replicas_read_splits_in_different_orders() {
    let both_follow = Arc::new(Barrier::new(2));
    let (job, _) = copy_job(2, move |replica, task| {
        let (mut source, both_follow) = (three_numbers(), both_follow.clone());
        // Make each replica the leader of one source task, and a follower of the other.
        let read: Read = Box::new(move |records, max| {
            if replica != task {
                if max == 4 {
                    return Poll::Idle;
                }
                both_follow.wait();
            }
            (source.read)(records, max)
        });
        FnSource {
            split: replica,
            read,
        }
    });
    let error = Replicated::new().run_on_threads(2, &job, &[]).unwrap_err();
    assert!(
        format!("{error:?}").contains("different orders"),
        "{error:?}"
    );
}

#[test]
fn outputs_are_unchanged_if_a_task_refuses_a_fresh_start() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("output");
    fs::write(&path, "old\n").unwrap();
    let (program, shared) = (Program::new(KeyGroups::new(16).unwrap()), path.clone());
    // Both tasks open the same file, so the second task refuses to start.
    program
        .source("numbers", 2, 4, |_| three_numbers())
        .sink(move |_| FileOutput::new(&shared), write_debug_line);
    let job = program.job().allow_fresh_start();
    let check = |error: TaskError| {
        assert!(format!("{error:?}").contains("SharedOutput"), "{error:?}");
        assert_eq!(fs::read(&path).unwrap(), b"old\n");
    };
    let (storage, stopper) = (MemoryStorage::default(), Stopper::default());
    check(Continuous::new().run(&job, storage, &stopper).unwrap_err());
    check(Replicated::new().run(&job, &[]).unwrap_err());
}

#[test]
fn replica_fails_if_its_last_line_differs() {
    for (later, lost) in [("a\nb\n", 0), ("a\nbc\n", 1)] {
        // Give each replica its own file, to simulate one file at two stages of its growth.
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("0"), "a\nb").unwrap();
        fs::write(directory.path().join("1"), later).unwrap();
        let output = MemoryOutput::default();
        let (sink, opened) = (output.clone(), AtomicU32::new(0));
        let root = directory.path().to_owned();
        let program = Program::new(KeyGroups::new(16).unwrap());
        program
            .source("lines", 1, 4, move |_| {
                Lines::of(&root.join(opened.fetch_add(1, Ordering::Relaxed).to_string()))
            })
            .sink(move |_| sink.clone(), write_debug_line);
        let report = Replicated::new().run(&program.job(), &[]).unwrap();
        assert_eq!((report.ended, report.lost), (Ended::Finished, lost));
        let text = String::from_utf8(output.bytes()).unwrap().replace('"', "");
        assert!(text == "a\nb\n" || text == later, "{text:?}");
    }
}
