//! Tests `PipedLines`, which reads lines from input that can be read only once.

use std::error::Error;
use std::io::{self, Cursor, Read, Write};

use crate::outputs::read_until;
use dataflow::{PipedLines, Poll, Source, TaskError};

fn piped_lines(text: &str) -> PipedLines {
    PipedLines::new(Cursor::new(text.to_owned()))
}

fn read(lines: &mut PipedLines) -> Result<Vec<String>, TaskError> {
    read_until(lines, Poll::Ended)
}

#[test]
fn pipe_reads_like_file() {
    let text = b"\xef\xbb\xbfone\r\ntw\xf6\n\nthree".as_slice();
    let mut lines = PipedLines::new(text).lossy();
    assert_eq!(
        read(&mut lines).unwrap(),
        ["one", "tw\u{fffd}", "", "three"]
    );
    assert_eq!(read(&mut piped_lines("")).unwrap(), [""; 0]);
    for (text, cause) in [
        (text, "byte 10 is not UTF-8"),
        (b"\xff\xfeo\0\n\0", "not UTF-8 text"),
        (b"\x1f\x8b\x08\0\n", "not UTF-8 text"),
        (b"one\rtwo\r", "carriage return"),
    ] {
        let error = read(&mut PipedLines::new(text)).expect_err(cause);
        assert!(error.source().unwrap().to_string().contains(cause));
    }
}

#[test]
fn empty_pipe_does_not_block() {
    let (from, mut to) = io::pipe().unwrap();
    let mut lines = PipedLines::new(from);
    assert_eq!(read_until(&mut lines, Poll::Idle).unwrap(), [""; 0]);
    to.write_all(b"one\ntw").unwrap();
    assert_eq!(read_until(&mut lines, Poll::Emitted).unwrap(), ["one"]);
    to.write_all(b"o\n").unwrap();
    drop(to);
    assert_eq!(read(&mut lines).unwrap(), ["two"]);
}

#[test]
fn restart_accepts_repeated_or_continued_input() {
    let day = |day: u32| {
        let line = |minute| format!("2026-12-{day} 10:{minute:02} something\n");
        (10..40).map(line).collect::<String>()
    };
    let (first, second) = (day(21), day(22));
    let mut lines = piped_lines(&first);
    assert_eq!(read(&mut lines).unwrap().len(), 30);
    let again = |text: &str| {
        let mut next = piped_lines(text);
        next.seek(&lines.cursor()).unwrap();
        read(&mut next)
    };
    // After a restart, a pipe either repeats all of its earlier text (`zcat`) or delivers only new
    // lines (`tail -f`). In both cases, only the new lines must be returned.
    let reference = [&first[..], &second].concat();
    for text in [&reference, &second] {
        assert!(again(text).unwrap().iter().eq(second.lines()));
    }
    assert_eq!(again(&first).unwrap(), [""; 0]);
    assert_eq!(again("").unwrap(), [""; 0]);
    let error = again(&first[..500]).expect_err("it was longer");
    assert!(error.source().unwrap().to_string().contains("shorter"));
}

#[test]
fn read_errors_are_reported() {
    struct Broken;
    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("no more"))
        }
    }
    let error = read(&mut PipedLines::new(Broken)).expect_err("it is broken");
    assert_eq!(error.source().unwrap().to_string(), "no more");
}
