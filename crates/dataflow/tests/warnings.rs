//! Results that may surprise the user come with a warning.
#![cfg(all(feature = "files", feature = "micro-batch"))]

use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;
use std::{env, fs, thread};

use chandy_lamport::Storage;
use dataflow::lines::DirectoryLines;
use dataflow::{FileOutput, Generator, Job, MicroBatch, Stopper, Time, Timing, Windows};

use crate::oracle::program;
use crate::ordered_input::{Input, KILLED};
use crate::runtimes::Runtime;
use crate::shared_storage::SharedStorage;

const CHILD: &str = "DATAFLOW_PRINTS_WARNINGS";

/// Runs the calling test again in a process of its own, and checks that exactly one of its warnings
/// has `text`.
pub(crate) fn assert_warns_once(text: &str, test: impl FnOnce()) {
    if env::var_os(CHILD).is_some() {
        env_logger::builder()
            .filter_level(log::LevelFilter::Warn)
            .init();
        return test();
    }
    let mut command = Command::new(env::current_exe().unwrap());
    let thread = thread::current();
    command.args(["--exact", thread.name().unwrap()]);
    let output = command.env(CHILD, "1").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let warnings = String::from_utf8_lossy(&output.stderr);
    assert_eq!(warnings.matches(text).count(), 1, "{warnings}");
}

#[test]
fn paused_source_beside_one_that_never_ends() {
    assert_warns_once("holds back the watermark until the next run", || {
        let topic = Input::new(vec![vec![10, 20]], true, 0);
        topic.world().kill_at = 200;
        let program = program();
        let events = program.timed_source("topic", 1, 4, topic, |time| *time, Timing::new(0));
        let numbers = program.source("numbers", 1, 4, |_| Generator::new(0, 1, 1, |n| n));
        events.for_each(|_| drop);
        numbers.for_each(|_| drop);
        let [local, ..] = Runtime::with_storage();
        let job = program.job().pause_at_end();
        local.assert_fails(&job, &SharedStorage::default(), KILLED);
    });
}

#[test]
fn split_that_stays_empty_and_holds_back_all_windows() {
    assert_warns_once("split 1 of source \"topic\" has had no record", || {
        let topic = Input::new(vec![vec![10, 20], Vec::new()], true, 0);
        topic.world().kill_at = 200;
        let seconds = topic.clock();
        let timing = Timing::new(0).clock(move || seconds() * 1_000, Time::MAX);
        let program = program();
        let events = program.timed_source("topic", 2, 4, topic, |time| *time, timing);
        events.for_each(|_| drop);
        let [local, ..] = Runtime::with_storage();
        local.assert_fails(&program.job(), &SharedStorage::default(), KILLED);
    });
}

/// Runs a job over the directory once, and returns the starts of the windows that it emits.
fn run_batches(directory: &Path, storage: &mut SharedStorage, timing: Timing) -> Vec<Time> {
    let time = |line: &String| line.parse().unwrap();
    let program = program();
    let lines = program.timed_source("files", 1, 4, DirectoryLines::of(directory), time, timing);
    let keyed = lines.key_by(|_| ());
    let windows = keyed.window("w", 1, Windows::tumbling(10), time, || (), |(), _| {});
    let (sender, starts) = mpsc::channel();
    windows.for_each(move |_| {
        let sender = sender.clone();
        move |closed: Vec<_>| {
            closed
                .iter()
                .for_each(|((), start, ())| _ = sender.send(*start));
        }
    });
    let runtime = MicroBatch {
        context: rdd::Context::local(1).unwrap(),
        interval: Duration::ZERO,
        reads_max: 4,
    };
    let job = program.job().pause_at_end();
    runtime.run(&job, storage, &Stopper::default()).unwrap();
    starts.try_iter().collect()
}

#[test]
fn late_lines_of_a_grown_file_in_batches() {
    assert_warns_once("a has grown after it was read", || {
        let directory = tempfile::tempdir().unwrap();
        let mut storage = SharedStorage::default();
        fs::write(directory.path().join("b"), "50\n").unwrap();
        for lines in ["1\n", "1\n2\n"] {
            fs::write(directory.path().join("a"), lines).unwrap();
            run_batches(directory.path(), &mut storage, Timing::new(0));
        }
    });
}

#[test]
fn clock_lets_batches_recover_from_a_record_in_the_far_future() {
    let directory = tempfile::tempdir().unwrap();
    let mut storage = SharedStorage::default();
    fs::write(directory.path().join("a"), "9000000\n").unwrap();
    run_batches(directory.path(), &mut storage, Timing::new(0));
    fs::write(directory.path().join("b"), "11\n25\n").unwrap();
    let timing = Timing::new(0).clock(|| 100, 50);
    assert_eq!(run_batches(directory.path(), &mut storage, timing), [10]);
}

#[cfg(feature = "kafka")]
#[test]
fn kafka_settings_that_a_source_does_not_use() {
    use dataflow::rdkafka::ClientConfig;
    use dataflow::{KafkaMessage, KafkaSource};

    assert_warns_once("does not use auto.offset.reset", || {
        for value in ["earliest", "latest", "latest"] {
            let mut config = ClientConfig::new();
            config.set("auto.offset.reset", value);
            drop(KafkaSource::follow(&config, "a", KafkaMessage::copy_of));
        }
    });
}

fn copy_to_file(input: &Path, output: &Path) -> Job {
    let program = program();
    let output = output.to_owned();
    let lines = program.split_source("files", 1, 4, DirectoryLines::of(input).allow_empty());
    lines.sink(
        move |_| FileOutput::new(&output),
        |line, bytes| bytes.extend(line.bytes()),
    );
    program.job()
}

#[test]
fn storage_of_a_job_with_another_empty_output() {
    assert_warns_once("uses its own storage", || {
        let [input, outputs] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [local, ..] = Runtime::with_storage();
        let storage = SharedStorage::default();
        for name in ["a", "a", "b"] {
            let job = copy_to_file(input.path(), &outputs.path().join(name));
            assert!(local.run(&job, &storage).is_empty());
        }
    });
}

#[test]
fn fresh_start_after_damaged_snapshots() {
    assert_warns_once("starts from scratch", || {
        let [input, outputs] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [local, ..] = Runtime::with_storage();
        let mut storage = SharedStorage::default();
        let job = copy_to_file(input.path(), &outputs.path().join("a")).allow_fresh_start();
        for _ in 0..2 {
            assert!(local.run(&job, &storage).is_empty());
            for name in storage.names().unwrap() {
                storage.put(&name, b"damaged").unwrap();
            }
        }
    });
}
