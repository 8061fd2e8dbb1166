//! Concurrent clients of both releases, and the check of their history.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use linearizability::{Budget, Model, Outcome, Recorder, check};

use super::GROUPS;
use super::programs::{Process, Release};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Request {
    group: u64,
    increments: bool,
}

/// A counter for each group. Each request returns the count after it, so a lost increment repeats
/// a count, and a repeated one skips a count.
struct Counters;

impl Model for Counters {
    type Input = Request;
    type Output = u64;
    type State = u64;
    type Part = u64;

    fn part(&self, input: &Request) -> u64 {
        input.group
    }

    fn initial(&self) -> u64 {
        0
    }

    fn step(&self, count: &u64, input: &Request, output: Option<&u64>, next: &mut Vec<u64>) {
        let count = count + u64::from(input.increments);
        next.extend(output.is_none_or(|it| *it == count).then_some(count));
    }
}

type History = Arc<Mutex<Recorder<Request, u64>>>;

/// A quorum is always running, and a client retries, so each request must succeed.
pub(super) struct Clients {
    history: History,
    /// Each client reports its rounds, and stops when its receiver is dropped.
    rounds: Vec<Receiver<()>>,
    /// Each returns its operations as lines for Porcupine.
    threads: Vec<JoinHandle<String>>,
}

impl Clients {
    pub(super) fn start(addresses: &[String], logs: &Path, releases: [Release; 2]) -> Self {
        let (history, mut rounds, mut threads) = (History::default(), Vec::new(), Vec::new());
        let started = Instant::now();
        for (id, release) in (0..).zip(releases.repeat(2)) {
            let mut arguments: Vec<_> = addresses.iter().map(String::as_str).collect();
            // The clients prefer different nodes.
            arguments.rotate_left(rounds.len());
            arguments.insert(0, "client");
            let log = logs.join(format!("client-{id}-{release:?}"));
            let mut process = Process::start(release, &arguments, &log);
            let (history, (sender, receiver)) = (history.clone(), mpsc::channel());
            rounds.push(receiver);
            threads.push(thread::spawn(move || {
                let mut lines = String::new();
                while sender.send(()).is_ok() {
                    lines += &run_round(id, &mut process, &history, started);
                }
                lines
            }));
        }
        Self {
            history,
            rounds,
            threads,
        }
    }

    /// Waits until each client has written to each group several more times. These writes exceed
    /// the part of a compacted log that stays in memory.
    pub(super) fn await_writes(&self) {
        let rounds = self.rounds.iter();
        rounds.for_each(|it| it.try_iter().for_each(drop));
        for rounds in &self.rounds {
            assert_eq!(rounds.iter().take(12).count(), 12, "a client has failed");
        }
    }

    /// Stops the clients, checks their history, and returns the number of writes to each group.
    /// Leaves the history in `file`, for Porcupine.
    pub(super) fn finish(self, file: &Path) -> [u64; 2] {
        drop(self.rounds);
        let lines = self.threads.into_iter().map(|it| it.join().unwrap());
        fs::write(file, lines.collect::<String>()).unwrap();
        let recorder = Arc::into_inner(self.history).unwrap();
        let history = recorder.into_inner().unwrap().finish();
        match check(&Counters, &history, Budget::default()) {
            Outcome::Linearizable(_) => {}
            Outcome::NotLinearizable(found) => panic!("{:?}", found.history(&history)),
            Outcome::Unknown(reason) => panic!("{reason}"),
        }
        let requests = || history.operations().iter().map(|it| it.input);
        eprintln!("{} operations are linearizable", requests().count());
        GROUPS.map(|group| {
            let writes = requests().filter(|it| it.group == group && it.increments);
            writes.count() as u64
        })
    }
}

fn run_round(id: u64, process: &mut Process, history: &History, started: Instant) -> String {
    let mut lines = String::new();
    for (verb, increments) in [("increment", true), ("read", false)] {
        for group in GROUPS {
            let request = Request { group, increments };
            history.lock().unwrap().invoke(id, request).unwrap();
            let call = started.elapsed().as_nanos();
            let count = process.ask(&format!("{verb} {group}"));
            let end = started.elapsed().as_nanos();
            writeln!(
                lines,
                "{group} {} {count} {call} {end}",
                u8::from(increments)
            )
            .unwrap();
            history.lock().unwrap().respond(id, count).unwrap();
        }
    }
    lines
}
