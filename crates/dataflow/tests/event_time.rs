//! Event time with sources that are idle, have several splits, or restart.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex};

use chandy_lamport::{KeyGroups, MemoryStorage, Options, Protocol};
use dataflow::task::Task;
use dataflow::{
    Generator, Job, Local, MemoryOutput, Poll, Program, Replicated, Source, Stream, TaskError,
    Windows,
};

use crate::oracle::write_debug_line;

/// A source that emits scripted `(split, timestamps)` batches. It then stays idle for a while, and
/// finally fails.
#[derive(Clone)]
struct ScriptedSource {
    records: Vec<(u32, Vec<u64>)>,
    next: usize,
    polls: u32,
}

impl ScriptedSource {
    fn new(records: &[(u32, &[u64])]) -> Self {
        let records = records
            .iter()
            .map(|(split, times)| (*split, times.to_vec()));
        Self {
            records: records.collect(),
            next: 0,
            polls: 2_000,
        }
    }
}

impl Source for ScriptedSource {
    type Item = u64;

    fn read(&mut self, records: &mut Vec<u64>, _max: usize) -> Result<Poll, TaskError> {
        if let Some((_, times)) = self.records.get(self.next) {
            self.next += 1;
            records.extend(times);
            return Ok(Poll::Emitted);
        }
        self.polls = self
            .polls
            .checked_sub(1)
            .ok_or_else(|| TaskError::io("reading")(ErrorKind::NotFound.into()))?;
        Ok(Poll::Idle)
    }

    fn cursor(&self) -> Vec<u8> {
        self.next.to_le_bytes().to_vec()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        let cursor = cursor.try_into().map_err(|_| TaskError::Snapshot)?;
        self.next = usize::from_le_bytes(cursor);
        Ok(())
    }

    fn splits(&self) -> Vec<u32> {
        let (read, unread) = self.records.split_at(self.next);
        let mut splits: Vec<_> = read.last().iter().map(|(split, _)| *split).collect();
        let is_new = |split: &u32| read.iter().all(|(other, _)| other != split);
        splits.extend(unread.iter().map(|(split, _)| *split).filter(is_new));
        splits
    }
}

/// Builds a job that counts the records in tumbling windows of length 10. Late records are output
/// unchanged.
fn job(
    output: &MemoryOutput,
    sources: &[ScriptedSource],
    time: impl Fn(Stream<u64>) -> Stream<u64>,
) -> Job {
    let (output, sources) = (output.clone(), sources.to_vec());
    let program = Program::new(KeyGroups::new(4).expect("allowed"));
    let tasks = u32::try_from(sources.len()).unwrap();
    let numbers = program.source("times", tasks, 8, move |task| {
        sources[task as usize].clone()
    });
    windows(time(numbers), &output);
    program.job()
}

fn windows(times: Stream<u64>, output: &MemoryOutput) {
    let output = output.clone();
    times
        .key_by(|_| 0u64)
        .window_or_late(
            "count",
            1,
            Windows::tumbling(10),
            |n| *n,
            || 0u64,
            |sum, _| *sum += 1,
        )
        .map(|one| one.map(|(_, start, count)| (start, count)))
        .sink(move |_| output.clone(), write_debug_line);
}

/// Runs until a source fails, and returns the output so far.
fn run(job: &Job, output: &MemoryOutput, storage: &mut MemoryStorage) -> Vec<String> {
    let ended = Local::new(Protocol::AlignedCyclic, 1).run_on(job, storage);
    assert!(ended.is_err(), "its source is gone");
    lines(output)
}

fn lines(output: &MemoryOutput) -> Vec<String> {
    let text = String::from_utf8(output.bytes()).expect("text");
    text.lines().map(str::to_owned).collect()
}

fn with_event_time(times: Stream<u64>) -> Stream<u64> {
    times.event_time(|n| *n, 0)
}

#[test]
fn restored_windows_fire_when_the_slower_source_catches_up() {
    let (output, mut storage) = (MemoryOutput::default(), MemoryStorage::default());
    let ahead = ScriptedSource::new(&[(0, &[1, 25])]);
    let behind = ScriptedSource::new(&[(0, &[2, 5])]);
    let job_before = job(&output, &[ahead.clone(), behind], with_event_time);
    assert_eq!(run(&job_before, &output, &mut storage), [""; 0]);
    let more = ScriptedSource::new(&[(0, &[2, 5]), (0, &[30])]);
    let job_after = job(&output, &[ahead, more], with_event_time);
    assert_eq!(run(&job_after, &output, &mut storage), ["Ok((0, 3))"]);
}

#[test]
fn idle_source_does_not_block_watermark() {
    let silent = ScriptedSource::new(&[]);
    let busy = ScriptedSource::new(&[(0, &[1, 25])]);
    let run = |time: fn(Stream<u64>) -> Stream<u64>| {
        let output = MemoryOutput::default();
        let job = job(&output, &[busy.clone(), silent.clone()], time);
        run(&job, &output, &mut MemoryStorage::default())
    };
    assert_eq!(run(with_event_time), [""; 0]);
    let waits = |times: Stream<u64>| times.event_time_with_idleness(|n| *n, 0, 500);
    assert_eq!(run(waits), ["Ok((0, 1))"]);
}

/// A single task reads all of one partition, but only part of a second. The second partition must
/// hold back the watermark.
#[test]
fn slowest_split_determines_watermark() {
    let (output, mut storage) = (MemoryOutput::default(), MemoryStorage::default());
    let mut records: Vec<(u32, &[u64])> = vec![(3, &[1, 12, 23]), (3, &[34]), (5, &[2, 13])];
    let first = job(&output, &[ScriptedSource::new(&records)], with_event_time);
    assert_eq!(run(&first, &output, &mut storage), ["Ok((0, 2))"]);
    // Partition 3 has no new records, so its event time must come from the snapshot.
    records.push((5, &[14, 25]));
    let second = job(&output, &[ScriptedSource::new(&records)], with_event_time);
    assert_eq!(
        run(&second, &output, &mut storage),
        ["Ok((0, 2))", "Ok((10, 3))"]
    );
}

#[test]
fn finished_job_resumes_with_new_input() {
    let (output, mut storage) = (MemoryOutput::default(), MemoryStorage::default());
    for end in [25, 40] {
        let program = Program::new(KeyGroups::new(4).expect("allowed"));
        let numbers = program.source("times", 1, 8, move |_| Generator::new(0, 1, end, |n| n));
        windows(with_event_time(numbers), &output);
        let run = Local::new(Protocol::AlignedCyclic, 1).run_on(&program.job(), &mut storage);
        run.expect("it ends");
    }
    let expected = [
        "Ok((0, 10))",
        "Ok((10, 10))",
        "Ok((20, 5))",
        "Ok((20, 5))",
        "Ok((30, 10))",
    ];
    assert_eq!(lines(&output), expected);
}

/// A scripted source that ends after its last batch instead of becoming idle.
struct FiniteSource {
    script: ScriptedSource,
    /// Whether `splits` also reports the splits that have not been read yet.
    lists_unread: bool,
}

impl Source for FiniteSource {
    type Item = u64;

    fn read(&mut self, records: &mut Vec<u64>, max: usize) -> Result<Poll, TaskError> {
        Ok(match self.script.read(records, max)? {
            Poll::Idle => Poll::Ended,
            poll => poll,
        })
    }

    fn cursor(&self) -> Vec<u8> {
        self.script.cursor()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.script.seek(cursor)
    }

    fn splits(&self) -> Vec<u32> {
        let mut splits = self.script.splits();
        if !self.lists_unread {
            splits.truncate(1);
        }
        splits
    }
}

/// Runs two replicas with separate outputs. Both sources start with a script that emits time 100
/// from split 0 and then time 1 from split 1, and `change` modifies one of the two sources. Returns
/// the number of lost replicas and the sorted outputs.
fn run_replicas(change: fn(&mut FiniteSource)) -> (usize, Vec<String>) {
    let source = || FiniteSource {
        script: ScriptedSource::new(&[(0, &[100]), (1, &[1])]),
        lists_unread: true,
    };
    let mut sources = vec![source(), source()];
    change(&mut sources[0]);
    let sources = Arc::new(Mutex::new(sources));
    let outputs = [MemoryOutput::default(), MemoryOutput::default()];
    let unopened = Arc::new(Mutex::new(outputs.to_vec()));
    let program = Program::new(KeyGroups::new(4).expect("allowed"));
    program
        .source("times", 1, 8, move |_| sources.lock().unwrap().remove(0))
        .event_time(|n| *n, 0)
        .key_by(|_| 0u64)
        .window(
            "count",
            1,
            Windows::tumbling(10),
            |n| *n,
            || 0u64,
            |count, _| *count += 1,
        )
        .sink(
            move |_| unopened.lock().unwrap().remove(0),
            |(_, start, count), bytes| bytes.extend(format!("{start}:{count} ").bytes()),
        );
    let report = Replicated::new().run(&program.job(), &[]).unwrap();
    let mut texts = outputs.map(|output| String::from_utf8(output.bytes()).unwrap());
    texts.sort();
    (report.lost, texts.into())
}

#[test]
fn replicas_wait_for_slowest_split() {
    let (lost, outputs) = run_replicas(|_| {});
    assert_eq!(outputs, ["0:1 100:1 "; 2]);
    assert_eq!(lost, 0);
}

#[test]
fn replicas_agree_on_unread_splits() {
    let (lost, outputs) = run_replicas(|source| source.lists_unread = false);
    assert_eq!(outputs[0], outputs[1]);
    assert_eq!(lost, 0);
}

#[test]
fn replica_that_reads_another_split_fails_without_output() {
    let (lost, outputs) = run_replicas(|source| source.script.records.reverse());
    assert_eq!(outputs, ["", "0:1 100:1 "]);
    assert_eq!(lost, 1);
}

/// Creates a task that writes the records of `source` to `output`.
fn copying_task(source: ScriptedSource, output: MemoryOutput) -> Task {
    let program = Program::new(KeyGroups::new(4).expect("allowed"));
    program.source("times", 1, 8, move |_| source.clone()).sink(
        move |_| output.clone(),
        |time, bytes| bytes.extend(format!("{time} ").bytes()),
    );
    let options = Options::new(Protocol::AlignedCyclic);
    Task::new(&program.job(), 0, options, None).unwrap()
}

#[test]
fn replica_stops_at_agreed_end_of_grown_input() {
    let output = MemoryOutput::default();
    let source = ScriptedSource::new(&[(0, &[1]), (0, &[2])]);
    let mut task = copying_task(source, output.clone());
    assert_eq!(task.read_replicated(0, Some(1)).unwrap(), Some(1));
    assert_eq!(task.read_replicated(0, Some(0)).unwrap(), Some(0));
    assert!(task.is_finished());
    task.commit_remaining().unwrap();
    assert_eq!(output.bytes(), b"1 ");
}

#[test]
fn replica_does_not_report_empty_batch_as_end() {
    let source = ScriptedSource::new(&[(0, &[]), (0, &[1])]);
    let mut task = copying_task(source, MemoryOutput::default());
    assert_eq!(task.read_replicated(0, None).unwrap(), None);
    assert_eq!(task.read_replicated(0, None).unwrap(), Some(1));
}
