//! Sources whose tasks divide an input by hand.

use std::error::Error;
use std::path::Path;
use std::{fs, thread};

use chandy_lamport::{Directory, KeyGroups, Protocol};
use dataflow::{
    InputShare, Job, Lines, Local, MemoryOutput, Poll, Program, Source, Stopper, TaskError,
};

use crate::oracle::{lines, write_debug_line};
use crate::processes::process;

/// An empty source that claims a share of a topic.
struct Partitions(u32, u32);

impl Source for Partitions {
    type Item = String;

    fn read(&mut self, _: &mut Vec<String>, _: usize) -> Result<Poll, TaskError> {
        Ok(Poll::Ended)
    }

    fn cursor(&self) -> Vec<u8> {
        Vec::new()
    }

    fn seek(&mut self, _: &[u8]) -> Result<(), TaskError> {
        Ok(())
    }

    fn input_share(&self) -> Option<InputShare> {
        Some(InputShare::new("the topic", self.0, self.1))
    }
}

/// The sources of a job, each with the index and count of each task's share.
type Sources = &'static [&'static [(u32, u32)]];

fn topic_job(sources: Sources) -> Job {
    let program = Program::new(KeyGroups::new(4).expect("allowed"));
    for shares in sources {
        let open = |task| Partitions(shares[task as usize].0, shares[task as usize].1);
        let tasks = u32::try_from(shares.len()).unwrap();
        program.source("topic", tasks, 8, open).for_each(|_| drop);
    }
    program.job()
}

fn file_job(directory: &Path, names: [&str; 2], output: &MemoryOutput) -> Job {
    let (paths, output) = (names.map(|name| directory.join(name)), output.clone());
    let program = Program::new(KeyGroups::new(4).expect("allowed"));
    program
        .source("log", 2, 8, move |task| Lines::of(&paths[task as usize]))
        .rebalance("write", 1)
        .sink(move |_| output.clone(), write_debug_line);
    program.job()
}

/// Returns the cause of the job's refusal, or nothing if it runs.
fn refusal(job: &Job) -> String {
    let error = Local::new(Protocol::Aligned, 1).run(job).err();
    error.map_or_else(String::new, |error| error.source().unwrap().to_string())
}

/// Like `refusal`, for two processes that each build their own job.
fn refusal_on_processes(job: impl Fn() -> Job + Sync) -> String {
    let directory = tempfile::tempdir().unwrap();
    // Each call gives another IP address, so the processes count as two hosts.
    let addresses = [(); 2].map(|()| crate::processes::addresses()[0]);
    let run = |own| {
        let processes = process(&addresses, own);
        let storage = Directory::open(directory.path()).unwrap();
        processes.run(&job(), storage, &Stopper::default()).err()
    };
    let error = thread::scope(|scope| {
        scope.spawn(|| run(1));
        run(0)
    });
    error.map_or_else(String::new, |error| error.source().unwrap().to_string())
}

const OVERLAP: &str = "tasks 0 and 1 of a source would read the same records of";

#[test]
fn two_tasks_cannot_read_one_file() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    fs::write(directory.join("a"), "1\n").unwrap();
    fs::write(directory.join("b"), "2\n").unwrap();
    std::os::unix::fs::symlink("a", directory.join("link")).unwrap();
    let output = MemoryOutput::default();
    for names in [["a", "a"], ["a", "link"]] {
        let job = || file_job(directory, names, &output);
        assert!(refusal(&job()).starts_with(OVERLAP));
        assert!(refusal_on_processes(job).starts_with(OVERLAP));
    }
    assert_eq!(output.bytes(), b"");
    assert_eq!(refusal(&file_job(directory, ["a", "b"], &output)), "");
    assert_eq!(lines(&[output]), ["\"1\"", "\"2\""]);
}

#[test]
fn shares_must_cover_an_input_once() {
    let cases: [(Sources, &str); 9] = [
        (&[&[(0, 2), (1, 2)]], ""),
        (&[&[(0, 2), (1, 4), (3, 4)]], ""),
        (&[&[(0, 2)], &[(1, 2)]], ""),
        // Two sources may read the same input.
        (&[&[(0, 1)], &[(0, 1)]], ""),
        (&[&[(0, 1), (0, 1)]], OVERLAP),
        (&[&[(0, 2), (2, 4), (1, 2)]], OVERLAP),
        (&[&[(0, 3), (1, 3)]], "no task would read partition 2 of"),
        (&[&[(1, 2), (2, 2)]], "no task would read partition 0 of"),
        (&[&[(0, 2), (1, 4)]], "no task would read partition 3 of"),
    ];
    for (sources, expected) in cases {
        let job = || topic_job(sources);
        for cause in [refusal(&job()), refusal_on_processes(job)] {
            let before_name = cause.split(" the topic").next();
            assert_eq!(before_name, Some(expected), "{sources:?}");
        }
    }
}
