//! Sources that list splits, and the source for a directory.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, thread};

use chandy_lamport::{Directory, MemoryStorage, Protocol, Storage};
use dataflow::lines::DirectoryLines;
use dataflow::{
    Continuous, Durable, Ended, Generator, Job, Local, MemoryOutput, MicroBatch, Poll, Program,
    Replicated, Source, SplitSource, Stopper, Stream, TaskError, Timing, Windows,
};
use tempfile::TempDir;

use crate::oracle::{crashing_runtime, lines, program, write_debug_line};
use crate::outputs::sorted;

fn write(directory: &Path, name: &str, times: impl Iterator<Item = u64>) {
    let text: String = times.map(|time| format!("{time}\n")).collect();
    fs::write(directory.join(".new"), text).unwrap();
    fs::rename(directory.join(".new"), directory.join(name)).unwrap();
}

/// Spreads the times before `end` over files that overlap in time.
fn directory_of(files: usize, end: u64) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (first, _) in (0..).zip(0..files) {
        let times = (first..end).step_by(files);
        write(directory.path(), &format!("file {first}"), times);
    }
    write(directory.path(), "empty", 0..0);
    write(directory.path(), "_ignored", 0..end);
    directory
}

fn times(program: &Program, files: DirectoryLines, tasks: u32) -> Stream<u64> {
    let lines = program.split_source("files", tasks, 2, files);
    lines.map(|line| line.parse().unwrap())
}

/// Returns the start and the sum of each window of ten.
fn sums(times: Stream<u64>, timing: Timing) -> Stream<(u64, u64)> {
    let keyed = times.timed(|time| *time, timing).key_by(|_| ());
    let add = |sum: &mut u64, time| *sum += time;
    let sums = keyed.window("sum", 1, Windows::tumbling(10), |time| *time, || 0, add);
    sums.map(|((), start, sum)| (start, sum))
}

fn write_sums(program: Program, times: Stream<u64>, timing: Timing, output: &MemoryOutput) -> Job {
    let output = output.clone();
    sums(times, timing).sink(move |_| output.clone(), write_debug_line);
    program.job()
}

fn job(directory: &Path, tasks: u32, output: &MemoryOutput) -> Job {
    let program = program();
    let times = times(&program, DirectoryLines::of(directory), tasks);
    write_sums(program, times, Timing::new(0), output)
}

/// Checks that the output has the windows that end at or before `end`, with each time once.
#[track_caller]
fn assert_sums(output: &MemoryOutput, end: u64) {
    let starts = (0..end).step_by(10);
    let expected = starts.map(|start| format!("{:?}", (start, 10 * start + 45)));
    assert_eq!(lines(std::slice::from_ref(output)), sorted(expected));
}

fn local() -> Local {
    Local::new(Protocol::AlignedCyclic, 1)
}

fn batches(reads_max: usize) -> MicroBatch {
    MicroBatch {
        context: rdd::Context::local(1).unwrap(),
        interval: Duration::ZERO,
        reads_max,
    }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, TaskError>, expected: &str) {
    let cause = result.unwrap_err().source().unwrap().to_string();
    assert!(cause.contains(expected), "{cause}");
}

#[test]
fn each_file_is_read_once_through_crashes() {
    // One task has more files than it keeps open.
    let directory = directory_of(70, 350);
    for (seed, tasks) in (0..test_support::cases(60)).zip([1, 2, 5].into_iter().cycle()) {
        let output = MemoryOutput::default();
        let job = job(directory.path(), tasks, &output);
        assert!(crashing_runtime(seed).run(&job).unwrap().crashes > 0);
        assert_sums(&output, 350);
    }
}

#[test]
fn stateless_workers_continue_with_new_files_and_replicas_refuse() {
    let (directory, steps) = (directory_of(7, 100), tempfile::tempdir().unwrap());
    let output = MemoryOutput::default();
    let job = job(directory.path(), 2, &output).allow_repeated_windows();
    for end in [100, 200] {
        let storage = Directory::open(steps.path()).unwrap();
        Durable::new(2)
            .run(&job, storage, &Stopper::default())
            .unwrap();
        assert_sums(&output, end);
        write(directory.path(), &format!("from {end}"), end..end + 100);
    }
    assert_fails(Replicated::new().run(&job, &[]), "different splits");
    assert_sums(&output, 200);
}

#[test]
fn source_is_rescaled_in_the_middle_of_its_files() {
    let (directory, output) = (directory_of(9, 600), MemoryOutput::default());
    let mut storage = MemoryStorage::default();
    for tasks in [2, 5, 1, 3] {
        let (program, stopper) = (program(), Stopper::default());
        let (reads, trigger) = (Arc::new(AtomicU64::new(0)), stopper.clone());
        let times = times(&program, DirectoryLines::of(directory.path()), tasks).map(move |time| {
            if reads.fetch_add(1, Ordering::Relaxed) == 100 {
                trigger.stop();
            }
            time
        });
        let job = write_sums(program, times, Timing::new(0), &output);
        let report = batches(2).run(&job, &mut storage, &stopper).unwrap();
        assert_eq!(report.ended, Ended::Stopped);
    }
    // A batch reads only some of a task's files, so windows close only if their times are restored.
    assert!(!output.bytes().is_empty());
    let job = job(directory.path(), 4, &output);
    local().run_on(&job, &mut storage).unwrap();
    assert_sums(&output, 600);
}

/// Release 0.1.2 wrote this snapshot with two tasks, after "a" and in the middle of "b" and "c".
#[test]
fn job_continues_from_the_splits_of_release_0_1_2() {
    for tasks in [1, 2, 3] {
        let (directory, mut storage) = (tempfile::tempdir().unwrap(), MemoryStorage::default());
        let data = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/4f91dac4");
        for file in fs::read_dir(data).unwrap().map(Result::unwrap) {
            let name = file.file_name().into_string().unwrap();
            let Ok(()) = storage.put(&name, &fs::read(file.path()).unwrap());
        }
        let (path, output) = (directory.path(), MemoryOutput::default());
        write(path, "a", 0..5);
        write(path, "b", (5..200).step_by(2));
        write(path, "c", (6..200).step_by(2));
        for name in ["a", "b", "c"] {
            let file = fs::File::open(path.join(name)).unwrap();
            let modified = std::time::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
            file.set_modified(modified).unwrap();
        }
        write(path, "d", 200..250);
        let job = job(path, tasks, &output);
        crashing_runtime(0).run_on(&job, &mut storage).unwrap();
        assert_sums(&output, 250);
    }
}

#[test]
fn paused_job_continues_with_new_files_and_old_ones_deleted() {
    let (directory, output) = (directory_of(3, 95), MemoryOutput::default());
    let (path, mut storage) = (directory.path(), MemoryStorage::default());
    let job = job(path, 1, &output).pause_at_end();
    local().run_on(&job, &mut storage).unwrap();
    assert_sums(&output, 90);
    fs::remove_file(path.join("file 0")).unwrap();
    write(path, "later", 95..125);
    local().run_on(&job, &mut storage).unwrap();
    assert_sums(&output, 120);
}

#[test]
fn tasks_without_files_hold_back_no_paused_job() {
    let (directory, output) = (tempfile::tempdir().unwrap(), MemoryOutput::default());
    let (path, mut storage) = (directory.path(), MemoryStorage::default());
    let job = job(path, 4, &output).pause_at_end();
    write(path, "a", 0..95);
    local().run_on(&job, &mut storage).unwrap();
    assert_sums(&output, 90);
    write(path, "b", 95..125);
    let report = batches(4).run(&job, &mut storage, &Stopper::default());
    assert_eq!(report.unwrap().ended, Ended::Finished);
    assert_sums(&output, 120);
}

#[test]
fn only_the_latest_deleted_files_are_remembered() {
    let (directory, output) = (tempfile::tempdir().unwrap(), MemoryOutput::default());
    let (path, mut storage) = (directory.path(), MemoryStorage::default());
    let (program, sink) = (program(), output.clone());
    let files = DirectoryLines::of(path).allow_empty();
    times(&program, files, 1).sink(move |_| sink.clone(), write_debug_line);
    let job = program.job().pause_at_end();
    // Runs the job on only these files. Every thousandth holds its number. The rest are empty.
    let mut run = |files: &[u64]| {
        let name = |number: u64| format!("{number:04}");
        for &number in files {
            write(
                path,
                &name(number),
                (number..=number).filter(|n| n % 1_000 == 0),
            );
            let file = fs::File::open(path.join(name(number))).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        let before = output.bytes().len();
        let report = batches(usize::MAX).run(&job, &mut storage, &Stopper::default());
        assert_eq!(report.unwrap().ended, Ended::Finished);
        for &number in files {
            fs::remove_file(path.join(name(number))).unwrap();
        }
        String::from_utf8(output.bytes().split_off(before)).unwrap()
    };
    assert_eq!(run(&[0]), "0\n");
    assert_eq!(run(&Vec::from_iter(1..=4_096)), "1000\n2000\n3000\n4000\n");
    assert_eq!(run(&[]), "");
    assert_eq!(run(&[0]), "");
    assert_eq!(run(&[5_000]), "5000\n");
    assert_eq!(run(&[0, 4_000]), "0\n");
}

#[test]
fn new_files_are_found_while_the_job_runs() {
    let (directory, program) = (tempfile::tempdir().unwrap(), program());
    let files = DirectoryLines::follow(directory.path(), Duration::from_millis(1));
    let (sender, results) = mpsc::channel();
    sums(times(&program, files, 1), Timing::new(0)).for_each(move |_| {
        let sender = sender.clone();
        move |sums| sender.send(sums).unwrap()
    });
    let (job, stopper) = (program.job(), Stopper::default());
    let trigger = stopper.clone();
    let run =
        thread::spawn(move || Continuous::new().run(&job, MemoryStorage::default(), &trigger));
    write(directory.path(), "b", 0..15);
    assert_eq!(results.recv().unwrap(), [(0, 45)]);
    write(directory.path(), "a", 15..25);
    assert_eq!(results.recv().unwrap(), [(10, 145)]);
    stopper.stop();
    run.join().unwrap().unwrap();
}

#[test]
fn file_that_waits_for_its_turn_is_not_idle() {
    let (directory, program) = (tempfile::tempdir().unwrap(), program());
    write(directory.path(), "a", 0..100);
    write(directory.path(), "b", 100..200);
    write(directory.path(), "c", 200..300);
    let (times, output) = (
        times(&program, DirectoryLines::of(directory.path()), 1),
        MemoryOutput::default(),
    );
    let job = write_sums(program, times, Timing::new(0).idle_after(1), &output);
    local().run(&job).unwrap();
    assert_sums(&output, 300);
}

#[test]
fn changed_and_vanished_files_and_subdirectories_are_errors() {
    let (directory, output) = (directory_of(1, 20), MemoryOutput::default());
    let (path, mut storage) = (directory.path(), MemoryStorage::default());
    let (program, stopper) = (program(), Stopper::default());
    let trigger = stopper.clone();
    let times = times(&program, DirectoryLines::of(path), 1).map(move |time| {
        trigger.stop();
        time
    });
    let job = write_sums(program, times, Timing::new(0), &output);
    batches(1).run(&job, &mut storage, &stopper).unwrap();

    fs::rename(path.join("file 0"), path.join(".away")).unwrap();
    assert_fails(local().run_on(&job, &mut storage), "it has vanished");
    fs::rename(path.join(".away"), path.join("file 0")).unwrap();
    fs::create_dir(path.join("more")).unwrap();
    assert_fails(
        local().run_on(&job, &mut storage),
        "more is not a regular file",
    );
    fs::remove_dir(path.join("more")).unwrap();
    local().run_on(&job, &mut storage).unwrap();
    assert_sums(&output, 20);

    fs::write(path.join("file 0"), "7\n").unwrap();
    assert_fails(local().run_on(&job, &mut storage), "overwritten in place");
}

/// Copies lines in micro-batches of one line each, and calls `on_line` for each line.
fn copy_lines(
    files: DirectoryLines,
    (storage, output): &mut (MemoryStorage, MemoryOutput),
    on_line: impl Fn(&str, &Stopper) + Clone + Send + Sync + 'static,
) -> Result<String, TaskError> {
    let (program, stopper, sink) = (program(), Stopper::default(), output.clone());
    let trigger = stopper.clone();
    let lines = program.split_source("files", 1, 1, files).map(move |line| {
        on_line(&line, &trigger);
        line
    });
    lines.sink(move |_| sink.clone(), |line, out| out.extend(line.bytes()));
    batches(1).run(&program.job(), storage, &stopper)?;
    Ok(String::from_utf8(output.bytes()).unwrap())
}

#[test]
fn run_reads_the_files_of_its_start_and_each_can_go_with_its_last_line() {
    let (directory, mut job) = (tempfile::tempdir().unwrap(), Default::default());
    let (path, files) = (
        directory.path().to_owned(),
        DirectoryLines::of(directory.path()),
    );
    assert_fails(
        copy_lines(files.clone(), &mut job, |_, _| {}),
        "it is empty",
    );
    write(&path, "a", 1..3);
    write(&path, "b", 3..5);
    let copied = copy_lines(files, &mut job, move |line, _| match line {
        "1" => write(&path, "later", 5..6),
        "2" => fs::remove_file(path.join("a")).unwrap(),
        _ => {}
    });
    assert_eq!(copied.unwrap(), "1324");
}

#[test]
fn job_gets_past_a_file_that_cannot_be_read() {
    for (is_lossy, expected) in [(true, "123\u{fffd}4"), (false, "124")] {
        let (directory, mut job) = (tempfile::tempdir().unwrap(), Default::default());
        let (path, files) = (directory.path(), DirectoryLines::of(directory.path()));
        fs::write(path.join("a"), b"1\n2\n3\n\xe9\n").unwrap();
        assert_fails(copy_lines(files.clone(), &mut job, |_, _| {}), "not UTF-8");
        let files = if is_lossy {
            assert!(copy_lines(files.clone().lossy(), &mut job, |_, _| {}).is_ok());
            files
        } else {
            fs::remove_file(path.join("a")).unwrap();
            files.skip_vanished()
        };
        write(path, "b", 4..5);
        assert_eq!(copy_lines(files, &mut job, |_, _| {}).unwrap(), expected);
    }
}

#[test]
fn source_cannot_begin_or_cease_to_list_splits() {
    let (directory, output) = (directory_of(1, 20), MemoryOutput::default());
    let with_splits = job(directory.path(), 1, &output);
    let program = program();
    let times = program.source("files", 1, 2, |_| Generator::new(0, 1, 20, |time| time));
    let without = write_sums(program, times, Timing::new(0), &output);
    for (before, after, cause) in [
        (&without, &with_splits, "the source now lists splits"),
        (&with_splits, &without, "now stateless"),
    ] {
        let mut storage = MemoryStorage::default();
        local().run_on(before, &mut storage).unwrap();
        assert_fails(local().run_on(after, &mut storage), cause);
    }
}

#[test]
fn followed_directory_needs_event_time_for_a_window() {
    let program = program();
    let files = DirectoryLines::follow("no such directory".as_ref(), Duration::ZERO);
    let keyed = times(&program, files, 1).key_by(|_| ());
    let windows = keyed.window(
        "w",
        1,
        Windows::tumbling(10),
        |time| *time,
        || (),
        |(), _| {},
    );
    windows.for_each(|_| drop);
    assert_fails(local().run(&program.job()), "can never fire");
}

/// A topic whose partitions never end. Its clock is the number of listings, and it fails at 2,000.
#[derive(Clone)]
struct Topic {
    listings: Arc<AtomicU64>,
    /// For each partition, when it is created, when it is loaded, and its times.
    partitions: Vec<(u64, u64, Vec<u64>)>,
}

struct Partition {
    topic: Topic,
    index: usize,
    next: usize,
}

impl SplitSource for Topic {
    type Reader = Partition;

    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
        let now = self.listings.fetch_add(1, Ordering::Relaxed);
        if now == 2_000 {
            return Err(TaskError::io("listing")(ErrorKind::TimedOut.into()));
        }
        let partitions = self.partitions.iter().enumerate();
        let existing = partitions.filter(|(_, (created, ..))| *created <= now);
        Ok(existing
            .map(|(index, _)| (index.to_string(), String::new()))
            .collect())
    }

    fn open(&mut self, name: &str) -> Result<Partition, TaskError> {
        Ok(Partition {
            topic: self.clone(),
            index: name.parse().unwrap(),
            next: 0,
        })
    }

    fn listing_interval(&self) -> Option<u64> {
        Some(0)
    }
}

impl Source for Partition {
    type Item = u64;

    fn read(&mut self, records: &mut Vec<u64>, max: usize) -> Result<Poll, TaskError> {
        let (_, loaded, times) = &self.topic.partitions[self.index];
        if *loaded > self.topic.listings.load(Ordering::Relaxed) || self.next == times.len() {
            return Ok(Poll::Idle);
        }
        records.extend(times[self.next..].iter().take(max));
        self.next += records.len();
        Ok(Poll::Emitted)
    }

    fn cursor(&self) -> Vec<u8> {
        self.next.to_le_bytes().into()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.next = usize::from_le_bytes(cursor.try_into().unwrap());
        Ok(())
    }
}

#[test]
fn empty_and_added_partitions_hold_back_the_watermark() {
    let third = |first| (first..103).step_by(3).collect();
    let topic = Topic {
        listings: Arc::default(),
        partitions: vec![(0, 100, third(0)), (0, 400, third(1)), (300, 700, third(2))],
    };
    let (program, output) = (program(), MemoryOutput::default());
    let times = program.split_source("topic", 1, 4, topic);
    let job = write_sums(program, times, Timing::new(0), &output);
    assert_fails(local().run(&job), "timed out");
    assert_sums(&output, 100);
}

/// Two splits, of which the second gets its only record late. Counts its reads.
struct SlowServer(u64);

impl Source for SlowServer {
    type Item = u64;

    fn read(&mut self, records: &mut Vec<u64>, _: usize) -> Result<Poll, TaskError> {
        self.0 += 1;
        records.extend(match self.0 {
            1 => Some(25),
            100 => Some(5),
            101.. => return Ok(Poll::Ended),
            _ => return Ok(Poll::Idle),
        });
        Ok(Poll::Emitted)
    }

    fn splits(&self) -> Vec<u32> {
        if self.0 < 100 { vec![0, 1] } else { vec![1] }
    }

    fn delayed_splits(&self) -> Vec<u32> {
        Vec::from_iter((self.0 < 100).then_some(1))
    }

    fn cursor(&self) -> Vec<u8> {
        Vec::new()
    }

    fn seek(&mut self, _: &[u8]) -> Result<(), TaskError> {
        Ok(())
    }
}

#[test]
fn split_that_waits_for_its_server_is_not_idle() {
    let (program, output) = (program(), MemoryOutput::default());
    let times = program.source("slow", 1, 1, |_| SlowServer(0));
    let job = write_sums(program, times, Timing::new(0).idle_after(3), &output);
    local().run(&job).unwrap();
    assert_eq!(lines(&[output]), ["(0, 5)", "(20, 25)"]);
}
