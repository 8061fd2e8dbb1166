//! Tests the `Lines` source with growing, rotated and truncated files, and with common text
//! encodings.
use std::error::Error;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use crate::outputs::read_until;
use dataflow::{Lines, Poll, Source, TaskError};
use tempfile::TempDir;

struct Log {
    _directory: TempDir,
    path: PathBuf,
}

impl Log {
    fn new(text: &[u8]) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("app.log");
        fs::write(&path, text).expect("a file");
        Self {
            _directory: directory,
            path,
        }
    }

    fn append(&self, text: &str) {
        let mut file = OpenOptions::new()
            .append(true)
            .create(true)
            .open(&self.path)
            .unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    /// Rotates the log by renaming it, as `logrotate` does by default.
    fn rename(&self, suffix: &str) {
        fs::rename(&self.path, self.rotated_path(suffix)).unwrap();
    }

    /// Rotates the log like `logrotate` with `copytruncate`.
    fn copy_and_truncate(&self, suffix: &str) {
        fs::copy(&self.path, self.rotated_path(suffix)).unwrap();
        File::create(&self.path).unwrap();
    }

    fn rotated_path(&self, suffix: &str) -> PathBuf {
        let name = self.path.file_name().unwrap().to_str().unwrap();
        self.path.with_file_name(format!("{name}{suffix}"))
    }
}

/// Reads all lines that are currently available.
fn read<S: Source>(lines: &mut S) -> Result<Vec<S::Item>, TaskError> {
    let mut all = Vec::new();
    loop {
        let mut records = Vec::new();
        if lines.read(&mut records, 2)? != Poll::Emitted {
            return Ok(all);
        }
        all.append(&mut records);
    }
}

/// Reopens the log at the cursor of `lines`, as a restarted job does.
fn reopen(lines: &Lines, path: &Path) -> Lines {
    let mut reopened = Lines::follow(path);
    reopened.seek(&lines.cursor()).expect("a cursor");
    reopened
}

fn cause_text(error: &TaskError) -> String {
    error.source().expect("a cause").to_string()
}

#[test]
fn lines_are_read_once_across_rotations() {
    for rotate in [Log::rename, Log::copy_and_truncate] {
        for stopped in [false, true] {
            let log = Log::new(b"a1\na2\n");
            let mut lines = Lines::follow(&log.path);
            assert_eq!(read(&mut lines).unwrap(), ["a1", "a2"]);
            log.append("a3\na4 without an end");
            if !stopped {
                assert_eq!(read(&mut lines).unwrap(), ["a3"]);
            }
            rotate(&log, ".1");
            if stopped {
                lines = reopen(&lines, &log.path);
            }
            // The unterminated last line is held back, because the writer might still complete it.
            let left: &[&str] = if stopped { &["a3"] } else { &[] };
            assert_eq!(read(&mut lines).unwrap(), left);
            log.append("b1\nb2\n");
            assert_eq!(read(&mut lines).unwrap(), ["a4 without an end", "b1", "b2"]);
            assert_eq!(read(&mut reopen(&lines, &log.path)).unwrap(), [""; 0]);
        }
    }
}

#[test]
fn a_log_that_was_rotated_twice_is_read_in_order() {
    let log = Log::new(b"a1\n");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), ["a1"]);
    log.append("a2\n");
    fs::write(log.rotated_path(".idx"), "no old log\n").unwrap();
    for (text, day, seconds) in [("b1\n", "-20261219", 1_000), ("c1\n", "-20261220", 2_000)] {
        log.rename(day);
        let written = UNIX_EPOCH + Duration::from_secs(seconds);
        let old = File::options()
            .append(true)
            .open(log.rotated_path(day))
            .unwrap();
        old.set_modified(written).unwrap();
        log.append(text);
    }
    assert_eq!(read(&mut lines).unwrap(), ["a2", "b1", "c1"]);
}

/// Copying with `cp -r` leaves modification times in an arbitrary order.
#[test]
fn copied_logs_are_ordered_by_name() {
    let log = Log::new(b"a1\na2\n");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), ["a1", "a2"]);
    log.append("a3\n");
    log.rename(".2");
    log.append("b1\nb2\n");
    log.rename(".1");
    log.append("c1\n");
    let (first, last) = (UNIX_EPOCH, UNIX_EPOCH + Duration::from_secs(9));
    for (suffix, written) in [("", first), (".1", first), (".2", last)] {
        let old = File::options()
            .append(true)
            .open(log.rotated_path(suffix))
            .unwrap();
        old.set_modified(written).unwrap();
    }
    let mut lines = reopen(&lines, &log.path);
    assert_eq!(read(&mut lines).unwrap(), ["a3", "b1", "b2", "c1"]);
}

/// PowerShell writes UTF-16 logs, with a byte-order mark only at the start.
#[test]
fn a_log_in_utf16_is_followed() {
    let log = Log::new(b"");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), [""; 0]);
    let append = |text: &str| {
        let units: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let mut file = OpenOptions::new().append(true).open(&log.path).unwrap();
        // Write the bytes in two parts, which may split a character.
        for half in units.chunks(units.len() / 2 + 1) {
            file.write_all(half).unwrap();
        }
    };
    append("\u{feff}Grüße\r");
    assert_eq!(read(&mut lines).unwrap(), [""; 0]);
    append("\nਊ 🚀\r\n");
    assert_eq!(read(&mut lines).unwrap(), ["Grüße", "ਊ 🚀"]);
    let mut stopped = reopen(&lines, &log.path);
    append("more\n");
    log.rename(".1");
    log.append("in UTF-8\n");
    for lines in [&mut lines, &mut stopped] {
        assert_eq!(read(lines).unwrap(), ["more", "in UTF-8"]);
    }
}

/// A bare CR ends a line in a complete file. In a followed file, an LF may still arrive.
#[test]
fn lines_may_end_in_carriage_returns_alone() {
    let log = Log::new(b"one\rtwo\r");
    assert_eq!(read(&mut Lines::of(&log.path)).unwrap(), ["one", "two"]);
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), [""; 0]);
    log.append("done\n");
    assert_eq!(read(&mut lines).unwrap(), ["one\rtwo\rdone"]);
    let many = "a line\r".repeat(20_000);
    let log = Log::new(many.as_bytes());
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap().len(), 20_000);
    log.append("more\r");
    assert_eq!(read(&mut reopen(&lines, &log.path)).unwrap(), ["more"]);
    assert_eq!(read(&mut lines).unwrap(), ["more"]);
}

fn gzip(path: &Path) {
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let compressed = File::create(name).unwrap();
    let mut compressed = flate2::write::GzEncoder::new(compressed, flate2::Compression::fast());
    compressed.write_all(&fs::read(path).unwrap()).unwrap();
    compressed.finish().unwrap();
    fs::remove_file(path).unwrap();
}

/// Simulates `logrotate` with `compress`, which also compresses the file that is being read.
#[test]
fn compressed_rotations_are_read_in_order() {
    let log = Log::new(b"a1\na2\n");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), ["a1", "a2"]);
    let mut stopped = reopen(&lines, &log.path);
    log.append("a3\n");
    log.rename(".2");
    gzip(&log.rotated_path(".2"));
    log.append("b1\nb2\n");
    log.rename(".1");
    gzip(&log.rotated_path(".1"));
    log.append("c1\n");
    for lines in [&mut lines, &mut stopped] {
        assert_eq!(read(lines).unwrap(), ["a3", "b1", "b2", "c1"]);
    }
    let mut since = Lines::follow_since(&log.rotated_path(".1.gz")).unwrap();
    assert_eq!(read(&mut since).unwrap(), ["b1", "b2", "c1"]);
    log.append("c2\n");
    let mut reopened = reopen(&since, &log.path);
    for lines in [&mut since, &mut reopened] {
        assert_eq!(read(lines).unwrap(), ["c2"]);
    }
    fs::remove_file(&log.path).unwrap();
    Lines::follow_since(&log.rotated_path(".1.gz")).expect_err("there is no log");
}

#[test]
fn unsupported_compression_error_names_file() {
    let log = Log::new(b"a1\na2\n");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), ["a1", "a2"]);
    log.append("a3\n");
    log.rename(".2.bz2");
    log.append("b1\n");
    log.rename(".1.bz2");
    log.append("c1\n");
    let mut stopped = reopen(&lines, &log.path);
    let error = read(&mut stopped).expect_err("they are packed");
    assert!(
        cause_text(&error).contains("unpack app.log.1.bz2"),
        "{error:?}"
    );
    // The original reader still has the first file open, so it can read that file to its end.
    let mut first = Vec::new();
    lines.read(&mut first, 1).unwrap();
    assert_eq!(first, ["a3"]);
    let error = read(&mut lines).expect_err("the next one is packed");
    assert!(
        cause_text(&error).contains("`bunzip2 app.log.1.bz2`"),
        "{error:?}"
    );
    for number in [1, 2] {
        fs::rename(
            log.rotated_path(&format!(".{number}.bz2")),
            log.rotated_path(&format!(".{number}")),
        )
        .unwrap();
    }
    assert_eq!(read(&mut lines).unwrap(), ["b1", "c1"]);
    assert_eq!(read(&mut stopped).unwrap(), ["a3", "b1", "c1"]);
}

/// A number or a date determines the order, at any position in the name.
#[test]
fn rotation_number_may_precede_extension() {
    for names in [
        ["app-1.log", "app-2.log"],
        ["app-2.log", "app-1.log"],
        ["app.2026-12-20.log", "app.2026-12-21.log"],
        ["app-20261220.log", "app-20261221.log"],
        ["app.log.1", "app.log.2"],
    ] {
        for stopped in [false, true] {
            let log = Log::new(b"a1\n");
            let mut lines = Lines::follow(&log.path);
            assert_eq!(read(&mut lines).unwrap(), ["a1"]);
            log.append("a2\n");
            for (name, seconds, text) in [(names[0], 1_000, "b1\n"), (names[1], 2_000, "c1\n")] {
                let old = log.path.with_file_name(name);
                fs::rename(&log.path, &old).unwrap();
                let written = UNIX_EPOCH + Duration::from_secs(seconds);
                let old = File::options().append(true).open(old).unwrap();
                old.set_modified(written).unwrap();
                log.append(text);
            }
            // Create other programs' logs with similar names, which must be ignored.
            for other in ["apple-3.log", "7-app.log", "8-app.log"] {
                fs::write(log.path.with_file_name(other), "other\n").unwrap();
            }
            if stopped {
                lines = reopen(&lines, &log.path);
            }
            assert_eq!(read(&mut lines).unwrap(), ["a2", "b1", "c1"], "{names:?}");
        }
    }
}

#[test]
fn possibly_missed_rotation_is_reported() {
    let notes = Arc::new(Mutex::new(Vec::new()));
    let take = notes.clone();
    let log = Log::new(format!("{}\n", "a".repeat(100)).as_bytes());
    let lines = Lines::follow(&log.path);
    let cursor = {
        let mut lines = lines;
        assert_eq!(read(&mut lines).unwrap().len(), 1);
        lines.cursor()
    };
    log.append("a2\n");
    fs::rename(&log.path, log.path.with_file_name("archive")).unwrap();
    log.append("b1\n");
    let mut lines =
        Lines::follow(&log.path).on_warning(move |note| take.lock().unwrap().push(note.to_owned()));
    lines.seek(&cursor).unwrap();
    assert_eq!(read(&mut lines).unwrap(), ["a2", "b1"]);
    let notes = notes.lock().unwrap();
    assert_eq!(notes.len(), 1, "{notes:?}");
    assert!(notes[0].contains("more than once"), "{notes:?}");
}

#[test]
fn next_run_resumes_at_saved_cursor() {
    let log = Log::new(b"a1\na2");
    let next = |cursor: &[u8]| {
        let mut lines = Lines::available_now(&log.path);
        lines.seek(cursor).unwrap();
        let all = read_until(&mut lines, Poll::Ended).unwrap();
        (all, lines.cursor())
    };
    let (all, cursor) = next(&Lines::of(&log.path).cursor());
    assert_eq!(all, ["a1"]);
    log.append(" whole\na3");
    log.rename(".1");
    log.append("b1\nb2\n");
    let (all, cursor) = next(&cursor);
    assert_eq!(all, ["a2 whole", "a3", "b1", "b2"]);
    assert_eq!(next(&cursor).0, [""; 0]);
}

/// The job stops while the new file holds only a partial line. That file is then rotated too,
/// before the job restarts.
#[test]
fn file_rotated_before_its_first_line_was_read_is_not_skipped() {
    let log = Log::new(b"a1\n");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), ["a1"]);
    log.rename(".1");
    log.append("b");
    assert_eq!(read(&mut lines).unwrap(), [""; 0]);
    log.append("1\n");
    fs::rename(log.rotated_path(".1"), log.rotated_path(".2")).unwrap();
    log.rename(".1");
    log.append("c1\n");
    assert_eq!(read(&mut reopen(&lines, &log.path)).unwrap(), ["b1", "c1"]);
    assert_eq!(read(&mut lines).unwrap(), ["b1", "c1"]);
}

#[test]
fn truncated_log_fails_by_default() {
    let log = Log::new(b"a1\na2\na3\n");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap().len(), 3);
    // The truncated file grows past its old length before the source checks it again.
    File::create(&log.path).unwrap();
    log.append("b1\nb2\nb3\nb4\n");
    let mut restarted = reopen(&lines, &log.path);
    for lines in [&mut lines, &mut restarted] {
        let error = read(lines).expect_err("these lines are gone");
        assert!(
            cause_text(&error).contains("Lines::restart_on_truncation"),
            "{error:?}"
        );
    }
    let mut lines = reopen(&lines, &log.path).restart_on_truncation();
    assert_eq!(read(&mut lines).unwrap(), ["b1", "b2", "b3", "b4"]);
    File::create(&log.path).unwrap();
    log.append("c1\n");
    assert_eq!(read(&mut lines).unwrap(), ["c1"]);
}

#[test]
fn legacy_offset_cursor_is_accepted() {
    let log = Log::new(b"a1\na2\na3\n");
    let mut lines = Lines::of(&log.path);
    lines.seek(&3u64.to_le_bytes()).unwrap();
    assert_eq!(read(&mut lines).unwrap(), ["a2", "a3"]);
    lines.seek(&30u64.to_le_bytes()).unwrap();
    assert!(read(&mut lines).is_err());
}

#[test]
fn common_text_encodings_are_read() {
    for text in [
        &b"one\none\n"[..],
        b"\xef\xbb\xbfone\r\none\r\n",
        b"one\r\none",
        b"\xff\xfeo\0n\0e\0\r\0\n\0o\0n\0e\0\n\0",
        b"\xfe\xff\0o\0n\0e\0\n\0o\0n\0e",
    ] {
        let log = Log::new(text);
        assert_eq!(read(&mut Lines::of(&log.path)).unwrap(), ["one"; 2]);
        let complete_lines = text.iter().filter(|byte| **byte == b'\n').count();
        assert_eq!(
            read(&mut Lines::follow(&log.path)).unwrap(),
            vec!["one"; complete_lines]
        );
    }
    for (text, cause) in [
        (&b"o\0n\0e\0\n\0"[..], "UTF-16LE"),
        (b"\x1f\x8b\x08\0\0\0\n", "gunzip"),
        (b"caf\xc3\xa9\ncaf\xe9\n", "byte 9 "),
    ] {
        let log = Log::new(text);
        let error = read(&mut Lines::of(&log.path)).expect_err("no UTF-8");
        assert!(cause_text(&error).contains(cause), "{error:?}");
        let lossy = read(&mut Lines::of(&log.path).lossy());
        match lossy {
            Ok(lines) => assert_eq!(lines, ["café", "caf\u{fffd}"]),
            Err(error) => assert!(cause_text(&error).contains(cause), "{error:?}"),
        }
        let bytes: Vec<_> = read(&mut Lines::of(&log.path).bytes()).unwrap();
        assert_eq!(bytes.join(&b'\n'), text.strip_suffix(b"\n").unwrap_or(text));
    }
}
