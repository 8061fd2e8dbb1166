//! Tests which peers and storages the multi-process runtime accepts.

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::{slice, thread};

use chandy_lamport::internal::frame;
use chandy_lamport::{Directory, Envelope, KeyGroups, MemoryStorage, SnapshotId, Storage};
use dataflow::{
    Generator, Job, MemoryOutput, Processes, Program, Report, Security, Stopper, TaskError, Tls,
    Windows,
};
use test_support::{SECOND_ADDRESS, run_with_second_address};

use crate::oracle::{lines, write_debug_line};
use crate::processes::{process, two_addresses};
use crate::shared_storage::SharedStorage;

const NUMBERS: u64 = 1_000;

/// Builds a job that counts keys in two tasks. A batch of its records spans several TLS records.
fn job(output: &MemoryOutput) -> Job {
    job_with_groups(output, 16)
}

fn job_with_groups(output: &MemoryOutput, groups: u32) -> Job {
    let output = output.clone();
    let program = Program::new(KeyGroups::new(groups).unwrap());
    program
        .source("numbers", 2, 200, |task| {
            Generator::new(task.into(), 2, NUMBERS, |n| (n / 2 % 10, "x".repeat(1_000)))
        })
        .key_by(|(key, _)| *key)
        .stateful(
            "count",
            2,
            || 0u64,
            |key, count, (_, text), out| {
                *count += text.len() as u64 / 1_000;
                out.push((*key, *count));
            },
        )
        .rebalance("write", 1)
        .sink(move |_| output.clone(), write_debug_line);
    program.job()
}

fn assert_complete(output: &MemoryOutput) {
    let expected = (0..NUMBERS).map(|n| format!("{:?}", (n % 10, n / 10 + 1)));
    assert_eq!(
        lines(slice::from_ref(output)),
        crate::outputs::sorted(expected)
    );
}

pub(crate) fn cause(result: Result<impl std::fmt::Debug, TaskError>) -> String {
    result.unwrap_err().source().unwrap().to_string()
}

/// Runs two processes. The first is stopped if the second fails, as it would wait for another.
fn run_both(
    run: impl Fn(usize, &Stopper) -> Result<Report, TaskError> + Sync,
) -> [Result<Report, TaskError>; 2] {
    let stopper = Stopper::default();
    thread::scope(|scope| {
        let leader = scope.spawn(|| run(0, &stopper));
        let follower = run(1, &Stopper::default()).inspect_err(|_| stopper.stop());
        [leader.join().unwrap(), follower]
    })
}

pub(crate) fn issue(directory: &Path) -> Security {
    tcp_mesh::issue_credentials(directory).unwrap();
    Security::Tls(Tls::from_directory(directory).unwrap())
}

#[test]
fn processes_on_a_second_address_need_the_same_credentials() {
    run_with_second_address(|| {
        let directory = tempfile::tempdir().unwrap();
        let addresses =
            [7000, 7001].map(|port| SocketAddr::new(SECOND_ADDRESS.parse().unwrap(), port));
        let [ours, other] = ["ours", "other"].map(|name| issue(&directory.path().join(name)));
        let output = MemoryOutput::default();
        let run = |own, security: &Security, stopper: &Stopper| {
            let process = Processes {
                security: security.clone(),
                ..process(&addresses, own)
            };
            process.run(&job(&output), MemoryStorage::default(), stopper)
        };
        let refusal = cause(run(0, &Security::Loopback, &Stopper::default()));
        assert!(refusal.contains("`cluster-credentials "), "{refusal}");

        let results = run_both(|own, stopper| {
            if own == 1 {
                let mut stranger = send_to(addresses[0], b"flow/3\r\n");
                let answer = stranger.read_exact(&mut [0; 8]);
                assert!(answer.is_err(), "a process without TLS was greeted");
                let refusal = cause(run(1, &other, stopper));
                assert!(refusal.contains("of another cluster"), "{refusal}");
            }
            run(own, &ours, stopper)
        });
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert_complete(&output);
    });
}

#[test]
fn process_of_another_run_is_told_why_it_is_refused() {
    let addresses = two_addresses();
    let results = run_both(|own, stopper| {
        let process = Processes {
            run: own as u64,
            ..process(&addresses, own)
        };
        let job = job(&MemoryOutput::default());
        process.run(&job, MemoryStorage::default(), stopper)
    });
    for cause in results.map(cause) {
        assert!(cause.contains("different run IDs"), "{cause}");
    }
}

/// Connects as soon as a process listens at `address`, and sends `bytes`.
fn send_to(address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut attempts = std::iter::repeat_with(|| TcpStream::connect(address));
    let mut stream = attempts.find_map(Result::ok).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

#[track_caller]
fn expect_bytes(stream: &mut TcpStream, expected: &[u8]) {
    let mut bytes = vec![0; expected.len()];
    stream.read_exact(&mut bytes).unwrap();
    assert_eq!(bytes, expected);
}

/// The first frame of follower 1 in run 1, as releases 0.1.1 and 0.1.2 send it.
fn hello(job: &Job) -> Vec<u8> {
    let operators = chandy_lamport::state::stable_hash(&job.operators().collect::<Vec<_>>());
    let message = &postcard::to_vec(&(1u64, operators, 0u8, 1u8)).unwrap()[..];
    let (colour, mut hello) = (SnapshotId(0), Vec::new());
    frame::encode(&Envelope::Data { colour, message }, &mut hello);
    hello
}

/// Plays a follower. Other bytes would need another version of the protocol.
#[test]
fn handshake_has_the_bytes_of_its_version() {
    const ACCEPTED: &[u8] = b"\x0a\0\0\0\xcc\xfb\x37\x28\xfb\xfc\x9f\x4a\0\0\0\0\0\0\0\0\0\0";
    let addresses = two_addresses();
    let job = job(&MemoryOutput::default());
    let hello = hello(&job);
    let leader = process(&addresses, 0);
    let stopper = Stopper::default();
    let stop = stopper.clone();
    let leader = thread::spawn(move || leader.run(&job, MemoryStorage::default(), &stop));
    let mut stream = send_to(addresses[0], b"flow/3\r\n");
    expect_bytes(&mut stream, b"flow/3\r\n");
    stream.write_all(&hello).unwrap();
    expect_bytes(&mut stream, ACCEPTED);
    drop(stream);
    // The leader may be dialing the follower already, and would do so until its timeout.
    stopper.stop();
    leader.join().unwrap().unwrap_err();
}

/// A leader that waited for each stranger in turn would keep the follower beyond its timeout.
#[test]
fn health_checks_and_other_strangers_are_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = two_addresses();
    let security = issue(directory.path());
    let output = MemoryOutput::default();
    let results = run_both(|own, stopper| {
        let mut open = Vec::new();
        if own == 1 {
            drop(send_to(addresses[0], b""));
            open.extend((0..10).map(|_| send_to(addresses[0], b"")));
            open.push(send_to(addresses[0], b"GET / HTTP/1.1\r\n\r\n"));
            // The start of a TLS record.
            open.push(send_to(addresses[0], b"\x16\x03\x01"));
        }
        let storage = MemoryStorage::default();
        let process = Processes {
            security: security.clone(),
            ..process(&addresses, own)
        };
        process.run(&job(&output), storage, stopper)
    });
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_complete(&output);
}

/// A follower of release 0.1.1 begins with a frame that has its run, its job and its index.
#[test]
fn follower_with_the_earlier_handshake_is_refused() {
    let (addresses, job) = (two_addresses(), job(&MemoryOutput::default()));
    let stopper = Stopper::default();
    let refusal = thread::scope(|scope| {
        let leader = process(&addresses, 0);
        let (job, stopper) = (&job, &stopper);
        let leader = scope.spawn(move || leader.run(job, MemoryStorage::default(), stopper));
        let answer = send_to(addresses[0], &hello(job)).read(&mut [0]);
        stopper.stop();
        assert!(!matches!(answer, Ok(1)), "it gets nothing to misread");
        cause(leader.join().unwrap())
    });
    assert!(refusal.contains("another version of dataflow"), "{refusal}");
}

/// A leader of release 0.1.1 expects a frame of up to 1 GiB, and closes the connection otherwise.
#[test]
fn leader_with_the_earlier_handshake_is_refused() {
    let addresses = two_addresses();
    let listener = TcpListener::bind(addresses[0]).unwrap();
    let stopper = Stopper::default();
    let follower = stopper.clone();
    let leader = thread::spawn(move || {
        let mut bytes = [0; 8];
        listener.accept().unwrap().0.read_exact(&mut bytes).unwrap();
        // The follower would try again until its timeout.
        follower.stop();
        frame::decode(&bytes, 1 << 30).is_err()
    });
    let job = job(&MemoryOutput::default());
    let result = process(&addresses, 1).run(&job, MemoryStorage::default(), &stopper);
    assert!(leader.join().unwrap());
    assert!(cause(result).contains("another version of dataflow"));
}

#[test]
fn strangers_at_the_address_of_the_leader_are_dialed_again() {
    let (addresses, output) = (two_addresses(), MemoryOutput::default());
    let results = run_both(|own, stopper| {
        if own == 0 {
            let listener = TcpListener::bind(addresses[0]).unwrap();
            for answer in ["", "HTTP/1.1 400\r\n\r\n"] {
                let (mut stream, _) = listener.accept().unwrap();
                stream.write_all(answer.as_bytes()).unwrap();
            }
        }
        process(&addresses, own).run(&job(&output), MemoryStorage::default(), stopper)
    });
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_complete(&output);
}

#[test]
fn different_settings_are_refused_before_any_output() {
    let output = MemoryOutput::default();
    let windows = |size| {
        let program = Program::new(KeyGroups::new(16).unwrap());
        let output = output.clone();
        program
            .source("numbers", 2, 1, |task| {
                Generator::new(task.into(), 2, 9, |n| n)
            })
            .event_time(|n| *n, 0)
            .key_by(|n| *n)
            .window("sum", 2, Windows::tumbling(size), |n| *n, || (), |(), _| {})
            .rebalance("write", 1)
            .sink(move |_| output.clone(), write_debug_line);
        program.job()
    };
    for (jobs, expected) in [
        (
            [job(&output), job_with_groups(&output, 32)],
            "it has 32 key groups, but another process has 16 key groups",
        ),
        ([job(&output), job(&output).pause_at_end()], "pause_at_end"),
        ([windows(2), windows(3)], "it has \"sum\" with"),
    ] {
        let (addresses, storage) = (two_addresses(), SharedStorage::default());
        let results = run_both(|own, stopper| {
            process(&addresses, own).run(&jobs[own], storage.clone(), stopper)
        });
        for cause in results.map(cause) {
            assert!(cause.contains(expected), "{cause}");
        }
        assert_eq!(output.bytes(), b"");
        assert!(storage.names().unwrap().is_empty());
    }
}

/// Writes to its first directory, and reads from both, as an overlay file system does.
struct Overlay([Directory; 2]);

impl Storage for Overlay {
    type Error = io::Error;

    fn put(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.0[0].put(name, bytes)
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0[0].read(name)?.or(self.0[1].read(name)?))
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.0[0].names()
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.0[0].delete(name)
    }
}

#[test]
fn storage_that_is_not_shared_is_refused_before_any_output() {
    // Neither process sees the other's files, or only one of them does.
    for layers in [[[0, 0], [1, 1]], [[0, 0], [1, 0]], [[0, 1], [1, 1]]] {
        let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let open = |index: usize| Directory::open(directories[index].path()).unwrap();
        let (addresses, output) = (two_addresses(), MemoryOutput::default());
        let results = run_both(|own, stopper| {
            let storage = Overlay(layers[own].map(open));
            process(&addresses, own).run(&job(&output), storage, stopper)
        });
        for cause in results.map(cause) {
            assert!(
                cause.starts_with("process 1: its storage is not shared"),
                "{cause}"
            );
        }
        assert_eq!(output.bytes(), b"");
        assert!((0..2).all(|index| open(index).names().unwrap().is_empty()));
    }
}

#[test]
fn storage_in_memory_need_not_be_shared() {
    let (addresses, output) = (two_addresses(), MemoryOutput::default());
    let results = run_both(|own, stopper| {
        process(&addresses, own).run(&job(&output), MemoryStorage::default(), stopper)
    });
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_complete(&output);
}
