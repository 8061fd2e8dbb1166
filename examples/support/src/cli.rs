//! Runs the examples in their tests, as a user would, and captures their output.

use std::process::{Command, Output, Stdio};

use test_support::has_warning;

use crate::program::CLOSED_PIPE;

/// The exit code of a program, and its output. If it succeeds, it must print no warning.
#[track_caller]
pub fn output(program: &str, arguments: &[&str]) -> Output {
    let ended = output_with_warnings(program, arguments);
    if ended.status.success() {
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert!(!has_warning(&errors), "{arguments:?}: {errors}");
    }
    ended
}

/// Like [`output`], for a case that is meant to warn.
pub fn output_with_warnings(program: &str, arguments: &[&str]) -> Output {
    Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}"))
}

/// Runs a program. Returns its exit code, and its output to both streams.
pub fn run(program: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let ended = output(program, arguments);
    let printed = [ended.stdout, ended.stderr].concat();
    (
        ended.status.code(),
        String::from_utf8_lossy(&printed).into_owned(),
    )
}

/// Runs a program that must succeed. Returns its output.
pub fn succeed(program: &str, arguments: &[&str]) -> String {
    let (code, printed) = run(program, arguments);
    assert_eq!(code, Some(0), "{arguments:?}: {printed}");
    printed
}

/// Runs a program that must end with this exit code.
#[track_caller]
pub fn ends_with(wanted: i32, program: &str, arguments: &[&str]) {
    let (code, printed) = run(program, arguments);
    assert_eq!(code, Some(wanted), "{arguments:?}: {printed}");
}

/// Runs a program that stops when its output is a closed pipe, as if by SIGPIPE.
#[track_caller]
pub fn ends_quietly_unread(program: &str, arguments: &[&str]) {
    assert_eq!(run_unread(program, arguments), Some(CLOSED_PIPE.into()));
}

/// Runs a program whose output is a closed pipe, as after `| head -1`, and returns its exit code.
/// It must print no error message.
#[track_caller]
pub fn run_unread(program: &str, arguments: &[&str]) -> Option<i32> {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut command = Command::new(program);
    let command = command.args(arguments).stdin(Stdio::null()).stdout(writer);
    let ended = command
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}"));
    let said = String::from_utf8_lossy(&ended.stderr);
    let complains = ["panicked", "roken pipe"]
        .iter()
        .any(|word| said.contains(word));
    assert!(!complains, "{arguments:?}: {said}");
    ended.status.code()
}

/// Runs a program whose output is a full disk: it must report that, and fail.
#[track_caller]
pub fn fails_on_a_full_disk(program: &str, arguments: &[&str]) {
    let full = std::fs::File::options().write(true).open("/dev/full");
    let mut command = Command::new(program);
    let command = command.args(arguments).stdin(Stdio::null());
    let ended = command.stdout(full.expect("/dev/full")).output();
    let ended = ended.unwrap_or_else(|error| panic!("{program}: {error}"));
    let said = String::from_utf8_lossy(&ended.stderr);
    let names_the_cause = said.contains("No space left on device") && !said.contains("panicked");
    assert!(
        matches!(ended.status.code(), Some(1 | 2)) && names_the_cause,
        "{arguments:?}: {:?}, {said}",
        ended.status
    );
}

/// The cells of the first row of a printed table whose first cell starts with `name`.
#[track_caller]
pub fn cells<'a>(printed: &'a str, name: &str) -> Vec<&'a str> {
    let cells = |line: &'a str| -> Vec<_> {
        let inner = line.trim_matches(['│', '|']);
        inner.split(['┆', '|']).map(str::trim).collect()
    };
    let rows = printed.lines().filter(|line| line.starts_with(['│', '|']));
    let row = rows.map(cells).find(|row| row[0].starts_with(name));
    row.unwrap_or_else(|| panic!("no row {name}: {printed}"))
}

/// Runs each command of `program` that the course lists as taking a moment, in a temporary
/// directory with a link to `examples`. It must exit with 0, or with 1 if its row says so.
#[track_caller]
pub fn run_course_commands(program: &str) {
    let name = program.rsplit('/').next();
    let folder = tempfile::tempdir().expect("a folder");
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    std::os::unix::fs::symlink(examples, folder.path().join("examples")).expect("a link");
    let course =
        std::fs::read_to_string(format!("{examples}/course/README.md")).expect("the course");
    let mut commands = 0;
    for row in course.lines() {
        let ["", run, "a moment", ..] = row.split('|').map(str::trim).collect::<Vec<_>>()[..]
        else {
            continue;
        };
        for command in run.split('`').skip(1).step_by(2) {
            let mut words = command.split(' ');
            if words.next() != name {
                continue;
            }
            let ended = Command::new(program)
                .args(words)
                .current_dir(&folder)
                .output();
            let ended = ended.unwrap_or_else(|error| panic!("{program}: {error}"));
            let code = i32::from(row.contains("exit code 1"));
            assert_eq!(ended.status.code(), Some(code), "{command}: {ended:?}");
            let errors = String::from_utf8_lossy(&ended.stderr);
            assert!(!has_warning(&errors), "{command}: {errors}");
            commands += 1;
        }
    }
    assert!(commands > 0, "the course has no quick command of {program}");
}
