//! Tests the `Lines` source with growing, rotated and truncated files, and with common text
//! encodings.
use std::error::Error;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use crate::outputs::read_until;
use dataflow::lines::Rotation;
use dataflow::{Lines, Poll, Source, TaskError};
use seeded_rng::splitmix64;
use tempfile::TempDir;
use test_support::{compress, require};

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

fn set_modified(path: &Path, seconds: u64) {
    let time = UNIX_EPOCH + Duration::from_secs(seconds);
    File::open(path).unwrap().set_modified(time).unwrap();
}

/// Returns a log that was read up to `a1`, and then rotated to each of the names in turn.
fn rotated_twice(names: [&str; 2], rotation: Option<&Rotation>) -> (Log, [Lines; 2]) {
    let log = Log::new(format!("{}\n", "a1".repeat(50)).as_bytes());
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap().len(), 1);
    log.append("a2\n");
    for (name, seconds, text) in [(names[0], 1_000, "b1\n"), (names[1], 2_000, "c1\n")] {
        let old = log.path.with_file_name(name);
        fs::rename(&log.path, &old).unwrap();
        set_modified(&old, seconds);
        log.append(text);
    }
    for other in ["apple-3.log", "7-app.log", "app.log.idx1", "app.log.1.idx"] {
        fs::write(log.path.with_file_name(other), "other\n").unwrap();
    }
    let restarted = reopen(&lines, &log.path);
    let stated = |lines: Lines| match rotation {
        Some(rotation) => lines.rotated_as(rotation.clone()),
        None => lines,
    };
    (log, [lines, restarted].map(stated))
}

#[test]
fn rotated_files_are_read_in_the_stated_order_or_not_at_all() {
    use Rotation::{ByModificationTime, CountsDown, CountsUp};

    for (names, rotation) in [
        (["app-2.log", "app-1.log"], CountsDown("app-*.log".into())),
        (["app-9.log", "app-10.log"], CountsUp("app-*.log".into())),
        (["app.log.1", "app.log.2"], CountsUp("app.log.*".into())),
        (
            ["app.log-20261231", "app.log-20270101"],
            CountsUp("app.log-*".into()),
        ),
        (
            ["app.2026-12-20.log", "app.2026-12-20.1.log"],
            CountsUp("app.*.log".into()),
        ),
        (
            ["app.log-Tue", "app.log-Mon"],
            ByModificationTime("app.log-*".into()),
        ),
        (
            ["app.log.Mon", "app.log.Tue"],
            ByModificationTime("app.log.*".into()),
        ),
    ] {
        let (_log, readers) = rotated_twice(names, None);
        for mut lines in readers {
            let error = read(&mut lines).expect_err("the order is unknown");
            assert!(
                cause_text(&error).contains("Lines::rotated_as"),
                "{error:?}"
            );
        }
        let (log, readers) = rotated_twice(names, Some(&rotation));
        for other in [".idx1", ".1.idx"] {
            // Any text matches the last pattern.
            if names[0] == "app.log.Mon" {
                fs::remove_file(log.rotated_path(other)).unwrap();
            }
        }
        for mut lines in readers {
            assert_eq!(read(&mut lines).unwrap(), ["a2", "b1", "c1"], "{names:?}");
        }
    }
}

/// Copying with `cp -r` leaves modification times in an arbitrary order.
#[test]
fn stated_order_needs_no_modification_times() {
    let rotation = Rotation::CountsDown("app.log.*".into());
    let (log, readers) = rotated_twice(["app.log.2", "app.log.1"], Some(&rotation));
    set_modified(&log.rotated_path(".1"), 0);
    for mut lines in readers {
        assert_eq!(read(&mut lines).unwrap(), ["a2", "b1", "c1"]);
    }
}

#[test]
fn missing_rotated_file_fails_unless_it_is_skipped() {
    for (names, rest) in [
        (["app.log.3", "app.log.1"], &["b1", "c1"][..]),
        (["archive", "app.log.1"], &["b1", "c1"]),
        (["app.log.2", "deleted"], &["c1"]),
    ] {
        let (_log, readers) = rotated_twice(names, None);
        for mut lines in readers {
            let mut first = Vec::new();
            lines.read(&mut first, 1).unwrap();
            assert_eq!(first, ["a2"]);
            let error = read(&mut lines).expect_err("lines are missing");
            assert!(
                cause_text(&error).contains("skip_missing_files"),
                "{error:?}"
            );
            assert_eq!(read(&mut lines.skip_missing_files()).unwrap(), rest);
        }
    }
}

/// Earlier releases read such files, and have stored positions in them.
#[test]
fn utf16_and_carriage_returns_are_refused_at_any_position() {
    let wide = "\u{feff}one\ntwo\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes);
    for (text, first_line, cause) in [
        (wide.collect(), 10, "not UTF-8 text"),
        (b"one\rtwo\r".to_vec(), 4, "carriage return"),
    ] {
        let log = Log::new(&text);
        let stored = [&(first_line as u64).to_le_bytes(), &text[..first_line]].concat();
        let mut resumed = Lines::follow(&log.path).lossy();
        resumed.seek(&stored).unwrap();
        for mut lines in [
            Lines::of(&log.path),
            Lines::available_now(&log.path),
            resumed,
        ] {
            let error = read(&mut lines).expect_err(cause);
            assert!(cause_text(&error).contains(cause), "{error:?}");
        }
    }
}

#[test]
fn progress_bar_in_a_followed_log_is_one_line() {
    let log = Log::new(b"one\rtwo\r");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), [""; 0]);
    log.append("done\n");
    assert_eq!(read(&mut lines).unwrap(), ["one\rtwo\rdone"]);
}

/// The damage is in the last member, long after the lines that the first reads would return.
#[test]
fn no_line_of_a_damaged_rotated_file_is_emitted() {
    let lines = String::from_iter((0..20_000).map(|number| format!("line {number}\n")));
    for (program, extension, checksum_from_end) in
        [("gzip", "gz", 8), ("xz", "xz", 24), ("zstd", "zst", 4)]
    {
        let first = require!("compressors", compress(program, lines.as_bytes()));
        let mut packed = [first, compress(program, b"paid 100\n").unwrap()].concat();
        let log = Log::new(b"wednesday\n");
        let old = log.rotated_path(&format!(".1.{extension}"));
        fs::write(log.rotated_path(".2"), "monday\n").unwrap();
        fs::write(&old, &packed).unwrap();
        let start = |path: &Path| Lines::available_now(&log.path).starting_at(path);
        let mut before = start(&log.rotated_path(".2"));
        before.read(&mut Vec::new(), 1).unwrap();
        let mut within = start(&old);
        within.read(&mut Vec::new(), 5).unwrap();
        let all = read(&mut reopen(&before, &log.path)).unwrap();
        assert_eq!(all[20_000..], ["paid 100", "wednesday"]);

        let at = packed.len() - checksum_from_end;
        packed[at] ^= 1;
        fs::write(&old, &packed).unwrap();
        let resumed = [&before, &within].map(|lines| reopen(lines, &log.path));
        for mut lines in resumed.into_iter().chain([before, start(&old)]) {
            let mut records = Vec::new();
            let error = lines.read(&mut records, 1).expect_err(program);
            assert!(
                cause_text(&error).contains(&format!("`{program} -t`")),
                "{error:?}"
            );
            assert_eq!(records, [""; 0]);
        }
    }
}

fn gzip(path: &Path) {
    let packed = compress("gzip", &fs::read(path).unwrap()).unwrap();
    fs::write(path.with_added_extension("gz"), packed).unwrap();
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
    let mut since = Lines::follow(&log.path).starting_at(&log.rotated_path(".1.gz"));
    assert_eq!(read(&mut since).unwrap(), ["b1", "b2", "c1"]);
    log.append("c2\n");
    let mut reopened = reopen(&since, &log.path);
    for lines in [&mut since, &mut reopened] {
        assert_eq!(read(lines).unwrap(), ["c2"]);
    }
}

#[test]
fn unsupported_compression_error_names_file() {
    let (log, readers) = rotated_twice(["app.log.2", "app.log.1.bz2"], None);
    let mut restarted = reopen(&readers[1], &log.path);
    for mut lines in readers {
        let error = read(&mut lines).expect_err("it is packed");
        assert!(
            cause_text(&error).contains("app.log.1.bz2: it is compressed"),
            "{error:?}"
        );
    }
    fs::rename(log.rotated_path(".1.bz2"), log.rotated_path(".1")).unwrap();
    assert_eq!(read(&mut restarted).unwrap(), ["a2", "b1", "c1"]);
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

/// Renames each numbered file to the next number, and keeps at most `kept - 1` of them.
fn make_room(log: &Log, kept: usize) {
    for number in (1..=kept).rev() {
        let old = log.rotated_path(&format!(".{number}"));
        if old.exists() && number == kept {
            fs::remove_file(old).unwrap();
        } else if old.exists() {
            fs::rename(old, log.rotated_path(&format!(".{}", number + 1))).unwrap();
        }
    }
}

/// Most files stay empty or get only the header, and the job sleeps through several rotations.
#[test]
fn quiet_log_loses_and_repeats_no_line() {
    const KEPT: usize = 5;
    for seed in 0..300 {
        let mut state = seed;
        let mut below =
            |bound: usize| usize::try_from(splitmix64(&mut state) >> 32).unwrap() % bound;
        let rotate = [Log::rename, Log::copy_and_truncate][below(2)];
        let header = ["", "time,amount\n"][below(2)];
        let log = Log::new(b"");
        for _ in 0..below(3) {
            log.append(&format!("{header}before the start {}\n", below(1 << 30)));
            make_room(&log, KEPT);
            rotate(&log, ".1");
        }
        log.append(header);
        let mut lines = Lines::follow(&log.path);
        let mut emitted = read(&mut lines).unwrap();
        let mut written = Vec::new();
        for _ in 0..12 {
            for _ in 0..below(KEPT) {
                if below(4) == 0 {
                    written.push(format!("line {}", written.len()));
                    log.append(&format!("{}\n", written.last().unwrap()));
                }
                make_room(&log, KEPT);
                rotate(&log, ".1");
                log.append(header);
            }
            lines = reopen(&lines, &log.path);
            emitted.extend(read(&mut lines).unwrap());
        }
        emitted.retain(|line| line != header.trim_end());
        assert_eq!(emitted, written, "seed {seed}");
    }
}

#[test]
fn late_lines_of_the_previous_file_are_read_once() {
    let log = Log::new(b"a1\n");
    let mut slow_writer = OpenOptions::new().append(true).open(&log.path).unwrap();
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), ["a1"]);
    log.rename(".1");
    log.append("b1\n");
    assert_eq!(read(&mut lines).unwrap(), ["b1"]);
    let mut stopped = reopen(&lines, &log.path);
    slow_writer.write_all(b"a2\na3\na").unwrap();
    assert_eq!(read(&mut lines).unwrap(), ["a2", "a3"]);
    slow_writer.write_all(b"4\n").unwrap();
    assert_eq!(read(&mut reopen(&lines, &log.path)).unwrap(), ["a4"]);
    make_room(&log, 3);
    log.rename(".1");
    log.append("c1\n");
    assert_eq!(read(&mut lines).unwrap(), ["a4", "c1"]);
    assert_eq!(read(&mut stopped).unwrap(), ["a2", "a3", "a4", "c1"]);
}

#[test]
fn lines_between_copy_and_truncation_do_not_stop_the_job() {
    let log = Log::new(b"");
    let mut lines = Lines::follow(&log.path);
    for round in 0..4 {
        let [copied, uncopied] = ["copied", "uncopied"].map(|text| format!("{round} {text}"));
        log.append(&format!("{copied}\n"));
        assert_eq!(read(&mut lines).unwrap(), [copied]);
        make_room(&log, 3);
        fs::copy(&log.path, log.rotated_path(".1")).unwrap();
        log.append(&format!("{uncopied}\n"));
        assert_eq!(read(&mut lines).unwrap(), [uncopied]);
        File::create(&log.path).unwrap();
        if round % 2 == 0 {
            lines = reopen(&lines, &log.path);
        }
    }
}

#[test]
fn copy_of_a_log_that_is_not_truncated_yet_repeats_no_line() {
    let log = Log::new(b"");
    let mut running = Lines::follow(&log.path);
    assert_eq!(read(&mut running).unwrap(), [""; 0]);
    let stopped = reopen(&running, &log.path);
    log.append("a1\na2\n");
    let copy = log.rotated_path(".1");
    let created = |path: &Path| path.metadata().unwrap().created().ok();
    fs::copy(&log.path, &copy).unwrap();
    // A real log is older than one tick of the file system's clock.
    while created(&copy).is_some() && created(&copy) == created(&log.path) {
        fs::remove_file(&copy).unwrap();
        fs::copy(&log.path, &copy).unwrap();
    }
    let mut readers = [running, stopped];
    for lines in &mut readers {
        assert_eq!(read(lines).unwrap(), ["a1", "a2"]);
        assert_eq!(read(&mut reopen(lines, &log.path)).unwrap(), [""; 0]);
    }
    File::create(&log.path).unwrap();
    log.append("b1\n");
    for lines in &mut readers {
        assert_eq!(read(lines).unwrap(), ["b1"]);
    }
}

#[test]
fn quiet_log_outlasts_its_rotated_files() {
    for rotate in [Log::rename, Log::copy_and_truncate] {
        let log = Log::new(b"a1\n");
        let mut lines = Lines::follow(&log.path);
        let mut emitted = read(&mut lines).unwrap();
        for text in ["", "", "", "b1\n", "", "c1\n"] {
            log.append(text);
            make_room(&log, 1);
            rotate(&log, ".1");
            log.append("");
            emitted.extend(read(&mut lines).unwrap());
        }
        assert_eq!(emitted, ["a1", "b1", "c1"]);
    }
}

#[test]
fn rotated_files_are_read_while_the_log_is_absent() {
    let log = Log::new(b"a1\n");
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), ["a1"]);
    log.rename(".2");
    log.append("b1\n");
    log.rename(".1");
    assert_eq!(read(&mut reopen(&lines, &log.path)).unwrap(), ["b1"]);
    assert_eq!(read(&mut lines).unwrap(), ["b1"]);
}

#[test]
fn file_that_was_empty_at_its_rotation_is_read_once() {
    let log = Log::new(b"");
    let mut slow_writer = OpenOptions::new().append(true).open(&log.path).unwrap();
    let mut lines = Lines::follow(&log.path);
    assert_eq!(read(&mut lines).unwrap(), [""; 0]);
    log.rename(".1");
    log.append("");
    assert_eq!(read(&mut lines).unwrap(), [""; 0]);
    for line in ["a1", "a2"] {
        let stopped = reopen(&lines, &log.path);
        writeln!(slow_writer, "{line}").unwrap();
        assert_eq!(read(&mut { stopped }).unwrap(), [line]);
        assert_eq!(read(&mut lines).unwrap(), [line]);
    }
}

#[test]
fn accepted_loss_continues_with_the_oldest_unread_file() {
    let (log, [_, restarted]) = rotated_twice(["app.log.2", "app.log.1"], None);
    fs::remove_file(log.rotated_path(".2")).unwrap();
    let error = read(&mut reopen(&restarted, &log.path)).expect_err("a2 is lost");
    assert!(
        cause_text(&error).contains("skip_missing_files"),
        "{error:?}"
    );
    assert_eq!(
        read(&mut restarted.skip_missing_files()).unwrap(),
        ["b1", "c1"]
    );
}

#[test]
fn rotated_files_may_be_in_another_directory() {
    let log = Log::new(b"a1\n");
    let rotation = Rotation::CountsDown("old/app.log.*".into());
    let mut lines = Lines::follow(&log.path).rotated_as(rotation.clone());
    assert_eq!(read(&mut lines).unwrap(), ["a1"]);
    fs::create_dir(log.path.with_file_name("old")).unwrap();
    for (name, text) in [("old/app.log.2", "b1\n"), ("old/app.log.1", "c1\n")] {
        fs::rename(&log.path, log.path.with_file_name(name)).unwrap();
        log.append(text);
    }
    let restarted = reopen(&lines, &log.path).rotated_as(rotation);
    for mut lines in [lines, restarted] {
        assert_eq!(read(&mut lines).unwrap(), ["b1", "c1"]);
    }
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
        (&b"o\0n\0e\0\n\0"[..], "not UTF-8 text"),
        (b"\x1f\x8b\x08\0\0\0\n", "not UTF-8 text"),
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
