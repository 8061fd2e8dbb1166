//! Unchanged QEMUs with `-accel kvm`, and tools built on KVM, over the preloaded library.

/// Makes two tests of each function, which takes a QEMU: the installed one, and Debian 13's.
macro_rules! on_each_qemu {
    ($($test:ident),+) => {$(
        mod $test {
            #[test]
            fn installed() {
                if let Some(qemu) = crate::qemu::installed() {
                    super::$test(qemu);
                }
            }

            #[test]
            fn debian13() {
                if let Some(directory) = crate::qemu::debian13("qemu") {
                    super::$test(directory.join(crate::qemu::QEMU).to_str().unwrap());
                }
            }
        }
    )+};
}

mod lifecycle;
mod linux;
mod options;
mod tools;
mod vm;

use std::env;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const QEMU: &str = "qemu-system-x86_64";

fn installed() -> Option<&'static str> {
    let found = Command::new(QEMU).arg("--version").output();
    if found.is_err() {
        eprintln!("SKIPPED: install qemu-system-x86");
    }
    found.is_ok().then_some(QEMU)
}

/// The directory that `.ci/debian13 PART` has filled.
fn debian13(part: &str) -> Option<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let found = cache
        .or_else(|| Some(env::home_dir()?.join(".cache")))
        .map(|cache| cache.join("softmetal-debian13").join(part))
        .filter(|directory| directory.join("installed").exists());
    if found.is_none() {
        eprintln!("SKIPPED: run `.ci/debian13 {part}`");
    }
    found
}

fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_softmetal-kvm"));
    command.arg(program).args(arguments).env("SOFT_KVM", "soft");
    command.stdin(Stdio::null());
    command
}

#[test]
fn programs_that_cannot_use_it_are_named() {
    for (program, code, words) in [
        ("no-such-program", 127, "not found"),
        ("/etc/passwd", 126, "cannot run"),
    ] {
        let output = command(program, &[]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert!(text.contains(words), "{text}");
    }
    let output = command("sh", &["-c", "exit 5"]).output().unwrap();
    assert_eq!(output.status.code(), Some(5), "its own code");
}

#[test]
fn tools_that_look_for_the_device_find_one_that_they_may_open() {
    let script = "test -c /dev/kvm -a -r /dev/kvm -a -w /dev/kvm && test /dev/kvm -ef /dev/null &&
        ! test -e /dev/kvm/other && ! test -x /etc/passwd && stat -c '%a %F' /dev/kvm /dev/null";
    let mut shell = command("sh", &["-c", script]);
    let output = shell.env("LC_ALL", "C").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(text, "666 character special file\n".repeat(2));
}
