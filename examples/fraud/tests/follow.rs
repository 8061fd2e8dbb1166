//! Tests of `live` on log files that are still being written.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use example_support::cli;
use tempfile::TempDir;

/// A program that follows a log. It is killed on drop.
struct Follow {
    live: Child,
    _folder: TempDir,
    log: File,
    answers: PathBuf,
}

impl Follow {
    fn new(question: &[&str], first: &[String]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let (path, keep) = (folder.path().join("log"), folder.path().join("kept"));
        let mut log = File::create(&path).expect("a file");
        write(&mut log, first);
        let live = Command::new(env!("CARGO_BIN_EXE_live"))
            .args(question)
            .args(["--follow", "--keep"])
            .args([&keep, &path])
            .stdin(Stdio::null())
            .spawn()
            .expect("it starts");
        Self {
            live,
            _folder: folder,
            log,
            answers: keep.join("answers"),
        }
    }

    /// Waits until an answer contains this text.
    fn wait_for(&mut self, text: &str) -> String {
        loop {
            let answers = fs::read_to_string(&self.answers).unwrap_or_default();
            if answers.contains(text) {
                return answers;
            }
            let ended = self.live.try_wait().expect("it is a child");
            assert!(ended.is_none(), "it ended with {ended:?}: {answers}");
            thread::yield_now();
        }
    }
}

impl Drop for Follow {
    fn drop(&mut self) {
        self.live.kill().expect("it runs");
        self.live.wait().expect("it is a child");
    }
}

fn write(log: &mut File, lines: &[String]) {
    for line in lines {
        writeln!(log, "{line}").expect("there is room");
    }
}

fn posts(minutes: std::ops::Range<u64>) -> Vec<String> {
    let post = |minute| format!("{} #rust", 1_600_000_020 + minute * 60);
    minutes.map(post).collect()
}

#[test]
fn future_dated_post_does_not_drop_others() {
    let question = ["trending", "--minutes", "1"];
    let mut follow = Follow::new(&question, &posts(0..3));
    follow.wait_for("12:28:00  #rust 1\n");
    // Write one post that is dated a year ahead, and one that is dated an hour ahead.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let now = now.as_secs();
    let ahead = [now + 31_536_000, now + 3_600].map(|time| format!("{time} #snow"));
    write(&mut follow.log, &ahead);
    write(&mut follow.log, &posts(3..10));
    let answers = follow.wait_for("12:35:00  #rust 1\n");
    assert_eq!(answers.lines().count(), 8, "{answers}");
}

#[test]
fn silent_machine_is_reported_even_if_no_other_machine_sends() {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let report = |time| format!("{time} web-1 cpu 10");
    // The second machine is in another time zone, and reports local times.
    for (ahead, reports) in [(0, 1), (7_200, 5)] {
        let first = now.as_secs() + ahead;
        let reports: Vec<_> = (first..first + reports).map(report).collect();
        let question = ["monitor", "--silent", "2", "--late", "0"];
        let mut follow = Follow::new(&question, &reports);
        let answers = follow.wait_for("web-1 is silent since ");
        assert_eq!(answers.lines().count(), 1, "{answers}");
    }
}

/// Models a periodic job, such as an hourly one, that finds new lines in the log on each run.
#[test]
fn runs_resume_from_saved_state() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_str().expect("text").to_owned();
    let (log, keep) = (path("access.log"), path("kept"));
    let hits = |minutes: std::ops::Range<u32>| {
        let hit = |minute| {
            format!("192.0.2.1 - - [21/Dec/2020:09:{minute:02}:00 +0000] \"GET / HTTP/1.1\" 200 1")
        };
        minutes.map(hit).collect::<Vec<_>>()
    };
    let live = |arguments: &[&str]| cli::succeed(env!("CARGO_BIN_EXE_live"), arguments);
    write(&mut File::create(&log).unwrap(), &hits(0..6));
    live(&["visitors", "--keep", &keep, &log]);
    // The log has been rotated.
    fs::rename(&log, path("access.log.1")).unwrap();
    write(&mut File::create(&log).unwrap(), &hits(6..12));
    live(&["visitors", "--keep", &keep, &log]);
    live(&["visitors", "--keep", &keep, "--complete", &log]);
    let answers = fs::read_to_string(Path::new(&keep).join("answers")).unwrap();
    write(&mut File::create(&log).unwrap(), &hits(0..12));
    assert_eq!(answers, live(&["visitors", &log]));
    assert!(answers.contains("1 have left after 12.0 pages in 11.0 min"));
}

/// An earlier release closed all windows at the end of a file. The first run that resumes from its
/// state directory must do the same.
#[test]
fn state_of_earlier_release_still_closes_windows_at_end_of_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_str().expect("text").to_owned();
    let (log, keep) = (path("posts"), path("kept"));
    let mut file = File::create(&log).unwrap();
    let mut run = |more| {
        write(&mut file, &posts(more));
        let arguments = ["trending", "--minutes", "1", "--keep", &keep, &log];
        cli::succeed(env!("CARGO_BIN_EXE_live"), &arguments);
        let answers = fs::read_to_string(Path::new(&keep).join("answers"));
        answers.unwrap_or_default().lines().count()
    };
    assert_eq!(run(0..3), 1);
    fs::remove_file(Path::new(&keep).join("continues")).unwrap();
    assert_eq!(run(3..4), 4);
    assert_eq!(run(4..8), 6);
}
