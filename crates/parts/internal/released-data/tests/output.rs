//! Runs this package's programs, and compares output with the digest that it had when the data was
//! stored.

use std::process::{Command, ExitStatus, Stdio};

use sha2::{Digest, Sha256};

use crate::archive::Unpacked;

/// How a program has ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Prepares `program` to run in `data`, without input. Spaces separate the `arguments`.
pub(crate) fn command(program: &str, data: &Unpacked, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.args(arguments.split_whitespace());
    command.current_dir(data.root()).stdin(Stdio::null());
    command
}

pub(crate) fn run(command: &mut Command) -> Ended {
    let output = command.output().unwrap();
    Ended {
        status: output.status,
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

#[track_caller]
pub(crate) fn succeed(command: &mut Command) -> Ended {
    let ended = run(command);
    assert!(ended.status.success(), "{command:?}: {ended:#?}");
    ended
}

impl Ended {
    /// Asserts that either stream has `text`.
    #[track_caller]
    pub(crate) fn assert_says(&self, text: &str) {
        let has_text = self.stdout.contains(text) || self.stderr.contains(text);
        assert!(has_text, "no {text:?}: {self:#?}");
    }
}

/// Asserts that the SHA-256 of `output` begins with `digest`. Carriage returns do not count,
/// because a guest's console adds them.
#[track_caller]
pub(crate) fn assert_digest(output: &str, digest: &str) {
    let hash = Sha256::digest(output.replace('\r', ""));
    assert_eq!(hexadecimal(&hash[..8]), digest, "of this:\n{output}");
}

/// Asserts that `output` contains `text`, and has the `digest`.
#[track_caller]
pub(crate) fn assert_output(output: &str, text: &str, digest: &str) {
    assert!(output.contains(text), "no {text:?} in this:\n{output}");
    assert_digest(output, digest);
}

pub(crate) fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
