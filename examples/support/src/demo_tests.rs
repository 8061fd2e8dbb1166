//! What the tests of the three cluster examples share.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// A process whose output is read line by line. It is killed on drop.
#[derive(Debug)]
pub struct Running {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Running {
    /// Starts `program` in `directory`, with `arguments` that are separated by spaces.
    pub fn start(program: &str, directory: &Path, arguments: &str) -> Self {
        Self::start_command(&mut Command::new(program), directory, arguments)
    }

    /// Like [`start`](Self::start), for a command with other settings.
    pub fn start_command(command: &mut Command, directory: &Path, arguments: &str) -> Self {
        let mut child = command
            .args(arguments.split_whitespace())
            .current_dir(directory)
            .env("TMPDIR", directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        Self { child, output }
    }

    /// Reads the output up to a line that contains `text`.
    #[track_caller]
    pub fn read_until(&mut self, text: &str) {
        let mut lines = (&mut self.output).lines().map_while(Result::ok);
        let is_found = lines.any(|line| line.contains(text));
        assert!(is_found, "no line with {text:?}: {:?}", self.finish());
    }

    /// Waits for the end. Returns the exit code, and the rest of the output and the errors.
    pub fn finish(&mut self) -> (Option<i32>, String) {
        let mut printed = String::new();
        let errors = self.child.stderr.as_mut().expect("a pipe");
        let read = (&mut self.output)
            .chain(errors)
            .read_to_string(&mut printed);
        read.expect("text");
        (self.child.wait().expect("a child").code(), printed)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a demo, which must succeed without a warning, leave nothing behind, and print these texts
/// in this order.
#[track_caller]
pub fn assert_timeline(program: &str, texts: &[&str]) {
    let directory = tempfile::tempdir().expect("a directory");
    let (code, printed) = Running::start(program, directory.path(), "").finish();
    assert_eq!(code, Some(0), "{printed}");
    assert!(!test_support::has_warning(&printed), "{printed}");
    let mut rest = &printed[..];
    for text in texts {
        let found = rest.split_once(text);
        (_, rest) = found.unwrap_or_else(|| panic!("no {text:?} in its place:\n{printed}"));
    }
    assert_nothing_left(directory.path());
}

/// Sends Ctrl-C's signal to a demo once it has printed `text`. It must leave nothing behind.
#[track_caller]
pub fn assert_cleans_up_when_interrupted(program: &str, text: &str) {
    // On a loaded machine, the demo may be done before the signal arrives.
    let was_interrupted = (0..20).any(|_| {
        let directory = tempfile::tempdir().expect("a directory");
        let mut demo = Running::start(program, directory.path(), "");
        demo.read_until(text);
        kill_process(Pid::from_child(&demo.child), Signal::INT).expect("a child");
        let (code, printed) = demo.finish();
        assert_nothing_left(directory.path());
        code == Some(1) && printed.contains("interrupted")
    });
    assert!(was_interrupted, "the demo ignores the signal");
}

#[track_caller]
fn assert_nothing_left(directory: &Path) {
    let files: Vec<_> = fs::read_dir(directory).expect("a directory").collect();
    assert!(files.is_empty(), "files are left: {files:?}");
    for process in fs::read_dir("/proc").expect("/proc").flatten() {
        let works_in = fs::read_link(process.path().join("cwd"));
        let is_left = works_in.is_ok_and(|path| path.starts_with(directory));
        assert!(!is_left, "{} is left", process.path().display());
    }
}
