//! Runs the body of a test in its own Linux namespaces.

use std::process::Command;
use std::{env, thread};

use crate::require;

/// Set in the child process, which is inside the namespaces.
const INSIDE: &str = "SOFTMETAL_TEST_IN_NAMESPACES";

/// Runs the current test again under `unshare` with `options`, and calls `body` there. The shell
/// command `setup` runs first, with an empty directory as `$1`.
///
/// # Panics
///
/// If the test fails there.
pub fn run_in_namespaces(options: &str, setup: &str, body: fn()) {
    if env::var_os(INSIDE).is_some() {
        return body();
    }
    require!(program "unshare");
    let probe = Command::new("unshare").args([options, "true"]).status();
    require!("root", probe.unwrap().success());
    let directory = tempfile::tempdir().unwrap();
    let script = format!(r#"{setup} && shift && exec "$@""#);
    // The harness names each test's thread after the test.
    let test = thread::current();
    let output = Command::new("unshare")
        .args([options, "sh", "-c", &script, "sh"])
        .arg(directory.path())
        .arg(env::current_exe().unwrap())
        .args([
            test.name().unwrap(),
            "--exact",
            "--nocapture",
            "--include-ignored",
        ])
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && printed.contains("1 passed"),
        "{printed}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
