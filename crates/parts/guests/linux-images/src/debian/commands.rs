//! Runs apt and dpkg, and explains their failures.

use std::path::Path;
use std::process::Command;

use crate::error::ErrorContext;
use crate::{Error, Result};

/// Runs a command and returns its stdout. On failure, the error is taken from its stderr.
pub(super) fn run(command: &mut Command) -> Result<String> {
    let name = Path::new(command.get_program()).file_name();
    let name = name.unwrap_or_default().to_string_lossy().into_owned();
    let output = command.output().doing(|| format!("run {name}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(Error::program(name, failure_cause(&stderr)))
}

/// Extracts the cause of a failure from stderr: a full disk if mentioned, otherwise the last line.
fn failure_cause(stderr: &str) -> String {
    let mut lines = stderr.lines().map(str::trim);
    disk_full_message(stderr).unwrap_or_else(|| {
        let last = lines.rfind(|line| !line.is_empty());
        last.unwrap_or("no message").to_owned()
    })
}

/// Explains why `apt-get update` produced no index.
pub(super) fn update_failure(stderr: &str) -> String {
    let first = stderr.lines().map(str::trim).find(|line| !line.is_empty());
    let first = first.map_or_else(String::new, |line| format!(" ({line})"));
    let network = || format!("check the network and /etc/apt/sources.list{first}");
    disk_full_message(stderr).unwrap_or_else(network)
}

fn disk_full_message(stderr: &str) -> Option<String> {
    let line = stderr.lines().find(|line| line.contains(DISK_FULL))?;
    let advice = "free some space, or set XDG_CACHE_HOME to a directory on another disk";
    Some(format!("{}: {advice}", line.trim()))
}

/// The message for `ENOSPC` in the C locale.
const DISK_FULL: &str = "No space left on device";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_error_contains_last_stderr_line() {
        let error =
            run(Command::new("sh").args(["-c", "echo one >&2; echo two >&2; exit 3"])).unwrap_err();
        assert_eq!(error.to_string(), "sh: two");
    }

    #[test]
    fn full_disk_is_diagnosed() {
        let stderr = "W: Failed to fetch http://x/InRelease  Error writing to file - write (28: No space left on device)\n\
                         W: Some index files failed to download. They have been ignored, or old ones used instead.\n";
        for reason in [failure_cause(stderr), update_failure(stderr)] {
            assert!(reason.contains("No space left on device"), "{reason}");
            assert!(!reason.contains("network"), "{reason}");
        }
        let unreachable = update_failure(
            "W: Failed to fetch http://x/InRelease  Could not resolve 'x'\nW: Some failed\n",
        );
        assert!(unreachable.contains("network") && unreachable.contains("resolve"));
    }
}
