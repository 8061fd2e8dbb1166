//! Unchanged QEMUs with `-accel kvm`, and tools built on KVM, over the preloaded library.

/// Generates two tests for each function: one with the installed QEMU, and one with Debian 13's.
macro_rules! on_each_qemu {
    (system: $($test:ident),+) => {
        $(on_each_qemu!($test, installed: "system test", debian13: "system test");)+
    };
    (mixed: $($test:ident),+) => {
        $(on_each_qemu!($test, long_installed: "long test", debian13: "system test");)+
    };
    (long: $($test:ident),+) => {
        $(on_each_qemu!($test, long_installed: "long test", long_debian13: "long test");)+
    };
    ($test:ident, $installed:ident: $installed_tier:tt, $debian13:ident: $debian13_tier:tt) => {
        mod $test {
            use crate::qemu::QEMU;

            #[test]
            #[ignore = $installed_tier]
            fn $installed() {
                test_support::require!(program QEMU);
                super::$test(QEMU);
            }

            #[test]
            #[ignore = $debian13_tier]
            fn $debian13() {
                let directory = test_support::require!("qemu-10", test_support::debian13("qemu"));
                super::$test(directory.join(QEMU).to_str().unwrap());
            }
        }
    };
}

mod lifecycle;
mod linux;
mod options;
mod tools;
mod vm;

use std::process::{Command, Stdio};

const QEMU: &str = "qemu-system-x86_64";

fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_softmetal-kvm"));
    command.arg(program).args(arguments).env("SOFT_KVM", "soft");
    command.stdin(Stdio::null());
    command
}

#[test]
fn launcher_reports_exec_failures() {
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
fn dev_kvm_appears_as_accessible_device() {
    let script = "test -c /dev/kvm -a -r /dev/kvm -a -w /dev/kvm && test /dev/kvm -ef /dev/null &&
        ! test -e /dev/kvm/other && ! test -x /etc/passwd && stat -c '%a %F' /dev/kvm /dev/null";
    let mut shell = command("sh", &["-c", script]);
    let output = shell.env("LC_ALL", "C").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(text, "666 character special file\n".repeat(2));
}
