//! Checks of the permissions that new files get.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::{env, fs, thread};

const CHILD: &str = "SOFTMETAL_HAS_OPEN_UMASK";

/// Runs the calling test again in a process with the umask 0, which all threads would share.
///
/// # Panics
///
/// If `body` fails there.
pub fn with_open_umask(body: impl FnOnce()) {
    if env::var_os(CHILD).is_some() {
        return body();
    }
    let output = Command::new("sh")
        .args(["-c", r#"umask 0 && exec "$0" --exact "$1""#])
        .arg(env::current_exe().expect("a test has a program"))
        .arg(thread::current().name().expect("a test has a name"))
        .env(CHILD, "1")
        .output()
        .expect("sh is installed");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains(" 1 passed"), "{report}");
}

/// Returns the distinct permissions of `path` and of all that it contains, in octal and sorted.
///
/// # Panics
///
/// If any of that cannot be read.
#[must_use]
pub fn modes_below(path: &Path) -> Vec<String> {
    let metadata = fs::metadata(path).expect("it exists");
    let mut modes = BTreeSet::from([format!("{:o}", metadata.permissions().mode() & 0o777)]);
    if metadata.is_dir() {
        for entry in fs::read_dir(path).expect("it is readable") {
            modes.extend(modes_below(&entry.expect("it is readable").path()));
        }
    }
    modes.into_iter().collect()
}

/// Asserts that a file, or a directory and all files below it, are for their owner alone. Lock
/// files hold no data, and do not count.
#[track_caller]
pub fn assert_private(path: &Path) {
    let metadata = path.symlink_metadata().unwrap();
    let mode = metadata.permissions().mode() & 0o777;
    let is_lock = path.extension().is_some_and(|it| it == "lock") && metadata.len() == 0;
    if metadata.is_dir() {
        assert_eq!(mode, 0o700, "{} has the mode {mode:o}", path.display());
        for entry in path.read_dir().unwrap() {
            assert_private(&entry.unwrap().path());
        }
    } else if metadata.is_file() && !is_lock {
        assert_eq!(mode, 0o600, "{} has the mode {mode:o}", path.display());
    }
}
