//! Runs the body of a test in its own Linux namespaces.

use std::process::Command;
use std::{env, thread};

use crate::require;

/// Set in the child process, which is inside the namespaces.
const INSIDE: &str = "SOFTMETAL_TEST_IN_NAMESPACES";

/// The address beyond loopback that [`run_with_second_address`] gives a test.
pub const SECOND_ADDRESS: &str = "192.0.2.1";

/// Calls `body` in a network of its own, which has the loopback addresses and [`SECOND_ADDRESS`].
/// All its ports are free. The umask is 0 there, so that it hides no mode of a file.
///
/// # Panics
///
/// If the test fails there.
pub fn run_with_second_address(body: fn()) {
    require!(program "ip");
    let setup = format!("umask 0 && ip link set lo up && ip address add {SECOND_ADDRESS} dev lo");
    run_in_namespaces("--net", &setup, body);
}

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
