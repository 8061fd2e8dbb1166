//! Streams from job to job over TCP, with crashes at either end.
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use chandy_lamport::Directory;
use dataflow::{
    Continuous, Ended, FileOutput, Generator, Job, Output, Security, Source, Stopper, TcpLines,
    TcpOutput,
};
use tempfile::TempDir;
use test_support::{SECOND_ADDRESS, assert_private, run_with_second_address};

use crate::oracle::program;
use crate::process_peers::issue;

const NUMBERS: u64 = 200_000;

fn write_display_line<T: std::fmt::Display>(record: &T, bytes: &mut Vec<u8>) {
    bytes.extend(format!("{record}\n").into_bytes());
}

/// Sends numbers.
fn sender(to: SocketAddr) -> Job {
    let program = program();
    program
        .source("numbers", 1, 64, |_| Generator::new(0, 1, NUMBERS, |n| n))
        .sink(
            move |_| TcpOutput::new(to, &Security::Loopback),
            write_display_line,
        );
    program.job()
}

/// Builds a job that writes the received lines to a file. The listener outlives the job, so the
/// address stays the same across restarts.
fn receiver(listener: &TcpListener, directory: &Path, plain: bool) -> Job {
    let (listener, directory) = (listener.try_clone().unwrap(), directory.to_owned());
    let output = directory.join("output");
    let program = program();
    program
        .source("lines", 1, 64, move |_| {
            let listener = listener.try_clone().unwrap();
            let lines = TcpLines::new(listener, &directory.join("log"), &Security::Loopback)
                .expect("a log");
            if plain { lines.plain() } else { lines }
        })
        .sink(move |_| FileOutput::new(&output), write_display_line);
    program.job()
}

fn run(job: &Job, directory: &Path, name: &str, stopper: &Stopper) -> Ended {
    let continuous = Continuous {
        workers: 1,
        interval: Duration::from_millis(5),
        ..Continuous::new()
    };
    let storage = Directory::open(&directory.join(name)).unwrap();
    continuous
        .run(job, storage, stopper)
        .expect("no error")
        .ended
}

/// Runs a job until it finishes or `enough` returns `true`. In the latter case, the job is stopped
/// to simulate a crash.
fn run_until(job: &Job, directory: &Path, name: &str, enough: impl Fn() -> bool) -> Ended {
    let stopper = Stopper::default();
    thread::scope(|scope| {
        let run = scope.spawn(|| run(job, directory, name, &stopper));
        while !enough() && !run.is_finished() {
            thread::yield_now();
        }
        stopper.stop();
        run.join().expect("no panic")
    })
}

fn file_length(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |file| file.len())
}

#[test]
fn delivery_is_exactly_once_across_peer_crashes() {
    let directory = tempfile::tempdir().unwrap();
    let (log, output) = (
        directory.path().join("log"),
        directory.path().join("output"),
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sender = sender(listener.local_addr().unwrap());
    let receiver = receiver(&listener, directory.path(), false);
    let expected: String = (0..NUMBERS).map(|n| format!("{n}\n")).collect();
    let all = u64::try_from(expected.len()).unwrap();
    thread::scope(|scope| {
        let sent = scope.spawn(|| {
            for quarter in 0..3 {
                let enough = || file_length(&log) > all * quarter / 4;
                run_until(&sender, directory.path(), "sender", enough);
            }
            run(&sender, directory.path(), "sender", &Stopper::default())
        });
        for third in 0..3 {
            let enough = || file_length(&output) > all * third / 3;
            run_until(&receiver, directory.path(), "receiver", enough);
        }
        // Keep receiving until the sender has finished, because a restarted sender resends its last
        // chunk.
        let enough = || file_length(&output) >= all && sent.is_finished();
        run_until(&receiver, directory.path(), "receiver", enough);
        assert_eq!(sent.join().expect("no panic"), Ended::Finished);
    });
    assert!(fs::read_to_string(output).unwrap() == expected);
}

#[test]
fn plain_lines_are_logged_before_processing() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("output");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let job = receiver(&listener, directory.path(), true);
    for text in ["one\ntwo\nthr", "four\n"] {
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        stream.write_all(text.as_bytes()).unwrap();
    }
    for enough in [8, 17] {
        run_until(&job, directory.path(), "receiver", || {
            file_length(&output) >= enough
        });
    }
    let written = fs::read_to_string(output).unwrap();
    assert_eq!(written, "one\ntwo\nthr\nfour\n");
    assert_eq!(
        fs::read_to_string(directory.path().join("log")).unwrap(),
        written
    );
}

/// Reads until this number of lines has arrived.
fn read<S: Source>(lines: &mut S, count: usize) -> Vec<S::Item> {
    let (mut all, mut batch) = (Vec::new(), Vec::new());
    while all.len() < count {
        lines.read(&mut batch, count).unwrap();
        all.append(&mut batch);
        thread::yield_now();
    }
    all
}

struct Receiver {
    directory: TempDir,
    listener: TcpListener,
}

impl Receiver {
    fn new() -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            listener: TcpListener::bind("127.0.0.1:0").unwrap(),
        }
    }

    fn lines(&self) -> TcpLines {
        let listener = self.listener.try_clone().unwrap();
        TcpLines::new(
            listener,
            &self.directory.path().join("log"),
            &Security::Loopback,
        )
        .unwrap()
    }

    fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap()
    }

    fn connect(&self, text: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(self.address()).unwrap();
        stream.write_all(text).unwrap();
        stream
    }
}

/// Simulates a sender whose host has lost power, which leaves its connection open.
#[test]
fn half_open_connection_does_not_block_senders() {
    let plain = Receiver::new();
    let _gone = plain.connect(b"half a li");
    let _next = plain.connect(b"one\n");
    assert_eq!(read(&mut plain.lines().plain(), 1), ["one"]);

    let pieces = Receiver::new();
    let _gone = pieces.connect(&[0; 5]);
    thread::scope(|scope| {
        let mut output = TcpOutput::new(pieces.address(), &Security::Loopback);
        let sent = scope.spawn(move || output.write_at(0, b"one\n"));
        assert_eq!(read(&mut pieces.lines(), 1), ["one"]);
        sent.join().expect("no panic").unwrap();
    });
}

#[test]
fn invalid_utf8_is_reported_to_sender() {
    let receiver = Receiver::new();
    let text = b"\xef\xbb\xbfone\r\ncaf\xe9\n";
    let mut refused = receiver.connect(text);
    let mut lines = receiver.lines().plain();
    assert_eq!(read(&mut lines, 1), ["one"]);
    let mut answer = String::new();
    refused.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("byte 11 "), "{answer}");
    let _next = receiver.connect(b"two\n");
    assert_eq!(read(&mut lines, 1), ["two"]);
    drop(lines);

    let bytes = Receiver::new();
    let _sender = bytes.connect(text);
    let lines = read(&mut bytes.lines().plain().bytes(), 2);
    assert_eq!(lines, [&b"\xef\xbb\xbfone\r"[..], b"caf\xe9"]);
}

#[test]
fn tcp_source_never_replaces_lines_that_it_has_delivered() {
    let receiver = Receiver::new();
    let mut lines = receiver.lines();
    let (count, done) = (AtomicUsize::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let (mut all, mut batch) = (Vec::new(), Vec::new());
            while !done.load(Ordering::Acquire) {
                lines.read(&mut batch, 8).unwrap();
                all.append(&mut batch);
                count.store(all.len(), Ordering::Release);
            }
            all
        });
        let output = || TcpOutput::new(receiver.address(), &Security::Loopback);
        output().truncate(0).unwrap();
        output().write_at(0, b"one\ntwo\n").unwrap();
        while count.load(Ordering::Acquire) < 2 {
            thread::yield_now();
        }
        // Resend an old line along with a new line, as a job does when it resumes from an older
        // snapshot.
        output().truncate(0).unwrap();
        output().write_at(4, b"two\nthree\n").unwrap();
        assert!(
            output().write_at(0, b"ein\nzwei\n").is_err(),
            "another job's"
        );
        assert!(output().write_at(100, b"four\n").is_err(), "a gap");
        while count.load(Ordering::Acquire) < 3 {
            thread::yield_now();
        }
        done.store(true, Ordering::Release);
        assert_eq!(reader.join().expect("no panic"), ["one", "two", "three"]);
    });
}

#[test]
fn second_address_takes_lines_only_with_the_credentials() {
    run_with_second_address(|| {
        let directory = TempDir::new().unwrap();
        let log = directory.path().join("state/log");
        let address = SocketAddr::new(SECOND_ADDRESS.parse().unwrap(), 7000);
        let listen = |security| TcpLines::new(TcpListener::bind(address)?, &log, security);
        let refusal = listen(&Security::Loopback).unwrap_err().to_string();
        assert!(refusal.contains("`cluster-credentials "), "{refusal}");

        let [ours, other] = ["ours", "other"].map(|name| issue(&directory.path().join(name)));
        let mut source = listen(&ours).unwrap();
        let mut lines = Vec::new();
        thread::scope(|scope| {
            let senders = scope.spawn(|| {
                let mut stranger = TcpStream::connect(address).unwrap();
                stranger
                    .write_all(b"\0\0\0\0\0\0\0\0\x02\0\0\0x\n")
                    .unwrap();
                // The connection is closed or reset.
                _ = stranger.read_to_end(&mut Vec::new());
                for security in [&Security::Loopback, &other] {
                    let error = TcpOutput::new(address, security)
                        .write_at(0, b"y\n")
                        .unwrap_err();
                    assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
                }
                TcpOutput::new(address, &ours)
                    .write_at(0, b"ours\n")
                    .unwrap();
            });
            while !senders.is_finished() {
                source.read(&mut lines, 10).unwrap();
            }
        });
        source.read(&mut lines, 10).unwrap();
        assert_eq!(lines, ["ours"]);
        assert_private(log.parent().unwrap());
    });
}
