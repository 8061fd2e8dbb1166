//! Tests the helpers. Some tests run this executable as a child process, to check how it reports a
//! missing requirement or reacts to environment variables.

use std::process::Command;
use std::{env, fs};

use test_support::require;

#[test]
fn require_macro_returns_the_value_of_a_met_requirement() {
    let sum = || {
        require!("flag", true);
        assert!(require!(program "sh").ends_with("sh"));
        Some(require!("option", Some(1)) + require!("result", "2".parse::<u8>()))
    };
    assert_eq!(sum(), Some(3));
}

/// A missing requirement is reported as a skip, and fails the test if `SOFTMETAL_ALLOWED_SKIPS` is
/// set but does not list it.
#[test]
fn missing_requirement_is_reported_or_fails() {
    const TEST: &str = "missing_requirement_is_reported_or_fails";
    if env::var_os("IS_CHILD").is_some() {
        require!(program "no-such-peer");
        panic!("the test continued");
    }
    let line = format!("SKIPPED {TEST}: needs no-such-peer (not installed)\n");
    let total = "skipped, though counted as passed above: 1 (no-such-peer: 1)\n";
    for (allowed, passes) in [
        (None, true),
        (Some("kvm no-such-peer"), true),
        (Some("kvm no-such"), false),
        (Some(""), false),
    ] {
        let log = tempfile::NamedTempFile::new().unwrap();
        let output = Command::new(env::current_exe().unwrap())
            .arg(TEST)
            .env("IS_CHILD", "1")
            .env("SOFTMETAL_SKIP_LOG", log.path())
            .env_remove("RUST_TEST_NOCAPTURE")
            .env_remove("SOFTMETAL_ALLOWED_SKIPS")
            .envs(allowed.map(|names| ("SOFTMETAL_ALLOWED_SKIPS", names)))
            .output()
            .unwrap();
        assert_eq!(output.status.success(), passes, "{allowed:?}: {output:?}");
        if passes {
            assert_eq!(
                String::from_utf8_lossy(&output.stderr),
                line.clone() + total
            );
            assert_eq!(fs::read_to_string(&log).unwrap(), line);
        } else {
            assert!(String::from_utf8_lossy(&output.stdout).contains("needs no-such-peer"));
        }
    }
}

/// `SOFTMETAL_TEST_SIZE` determines the number of cases, and an unknown value is an error.
#[test]
fn size_follows_the_environment() {
    if env::var_os("IS_CHILD").is_some() {
        return println!("{:?}", [5, 1000].map(test_support::cases::<u32>));
    }
    for (size, expected) in [
        (None, "[1, 50]"),
        (Some("small"), "[1, 50]"),
        (Some("full"), "[5, 1000]"),
        (Some("Full"), "set it to small or full"),
    ] {
        let output = Command::new(env::current_exe().unwrap())
            .args(["size_follows_the_environment", "--show-output"])
            .env("IS_CHILD", "1")
            .env_remove("RUST_TEST_NOCAPTURE")
            .env_remove("SOFTMETAL_TEST_SIZE")
            .envs(size.map(|size| ("SOFTMETAL_TEST_SIZE", size)))
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(expected),
            "{output:?}"
        );
    }
}
