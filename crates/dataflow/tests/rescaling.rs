//! Crashes a job repeatedly, and resumes it with a different parallelism each time. Its joins,
//! sessions and windows must match an uninterrupted run.

use std::io::ErrorKind;

use chandy_lamport::{KeyGroups, MemoryStorage, Protocol};
use dataflow::{
    Generator, Job, Local, MemoryOutput, Poll, Program, Source, Stream, TaskError, Windows,
};

use crate::oracle::{lines, pseudo_random, write_debug_line};

const EVENTS: u64 = 150;

type Make = Box<dyn FnMut(u64) -> (u64, u64) + Send>;

/// A source that emits `left` events, stays idle for a while, and then fails.
struct FailingSource {
    events: Generator<Make>,
    left: usize,
    polls: u32,
}

impl Source for FailingSource {
    type Item = (u64, u64);

    fn read(&mut self, records: &mut Vec<(u64, u64)>, max: usize) -> Result<Poll, TaskError> {
        if self.left == 0 {
            let polls = self.polls.checked_sub(1);
            self.polls =
                polls.ok_or_else(|| TaskError::io("reading")(ErrorKind::NotFound.into()))?;
            return Ok(Poll::Idle);
        }
        let poll = self.events.read(records, max.min(self.left))?;
        self.left -= records.len();
        Ok(poll)
    }

    fn cursor(&self) -> Vec<u8> {
        self.events.cursor()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.events.seek(cursor)
    }
}

/// Returns a `(key, time)` event that is up to 9 time units out of order.
fn event(seed: u64, n: u64) -> (u64, u64) {
    (pseudo_random(seed, n) % 6, n + pseudo_random(n, seed) % 9)
}

/// Builds a job with four stateful operators of parallelism `tasks`. An upstream stage has the same
/// parallelism, so rescaling also changes the number of inputs.
fn job(outputs: &[MemoryOutput; 4], tasks: u32, left: usize) -> Job {
    let program = Program::new(KeyGroups::new(16).expect("allowed"));
    let events = |name: &str, of: u64| -> Stream<(u64, u64)> {
        let source = program.source(name, 2, 3, move |task| {
            let make: Make = Box::new(move |n| event(of, n));
            FailingSource {
                events: Generator::new(task.into(), 2, EVENTS, make),
                left,
                polls: 2_000,
            }
        });
        source.event_time(|(_, time)| *time, 9)
    };
    let time = |event: &(u64, u64)| event.1;
    let key = |event: &(u64, u64)| event.0;
    let write = |stream: Stream<String>, name: &str, output: usize| {
        let output = outputs[output].clone();
        let one = stream.rebalance(name, 1);
        one.sink(move |_| output.clone(), write_debug_line);
    };
    let (left_side, more) = events("left", 1).rebalance("spread", tasks).fork("copy");
    let (for_windows, for_values) = more.fork("copy again");
    let (right, for_sessions) = events("right", 2).fork("copy right");
    let joined =
        left_side
            .key_by(key)
            .outer_join("join", tasks, right.key_by(key), -4..=6, (time, time));
    write(joined.map(|one| format!("{one:?}")), "write joined", 0);
    let sessions = for_sessions.key_by(key).sessions(
        "sessions",
        tasks,
        (time, 6),
        || 0u64,
        |sum, event| *sum += event.1,
        |sum, later| *sum += later,
    );
    write(sessions.map(|one| format!("{one:?}")), "write sessions", 1);
    let windows = for_windows.key_by(key).window(
        "windows",
        tasks,
        Windows::tumbling(20),
        time,
        || 0u64,
        |count, _| *count += 1,
    );
    write(windows.map(|one| format!("{one:?}")), "write windows", 2);
    let values = for_values.key_by(key).stateful(
        "values",
        tasks,
        || 0u64,
        |key, count, _, out| {
            *count += 1;
            out.push(format!("{key} {count}"));
        },
    );
    write(values, "write values", 3);
    program.job()
}

#[test]
fn joins_sessions_and_windows_survive_rescaling() {
    let reference = [(); 4].map(|()| MemoryOutput::default());
    let local = |seed| Local {
        interval: 60,
        ..Local::new(Protocol::AlignedCyclic, seed)
    };
    local(1).run(&job(&reference, 2, usize::MAX)).unwrap();
    let expected = reference.map(|output| lines(&[output]));
    let pairs = expected[0].iter().filter(|one| one.contains("Both"));
    assert!(pairs.count() > 50 && expected[1].len() > 10 && expected[2].len() > 20);
    assert_eq!(expected[3].len() as u64, EVENTS);
    for seed in 0..test_support::sized(1, 5) {
        let outputs = [(); 4].map(|()| MemoryOutput::default());
        let mut storage = MemoryStorage::default();
        let mut attempts = 0;
        loop {
            let tasks = [2, 3, 1, 5, 4][attempts % 5];
            let job = job(&outputs, tasks, 24);
            attempts += 1;
            match local(seed + attempts as u64).run_on(&job, &mut storage) {
                Ok(_) => break,
                Err(TaskError::Io { .. }) => assert!(attempts < 200, "the job makes no progress"),
                Err(other) => panic!("{other}"),
            }
        }
        assert!(attempts > 3, "{attempts}");
        for (output, expected) in outputs.iter().zip(&expected) {
            assert_eq!(
                &lines(std::slice::from_ref(output)),
                expected,
                "seed {seed}"
            );
        }
    }
}
