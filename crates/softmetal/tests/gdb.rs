//! gdb on a guest, forwards and backwards. Skipped where there is no gdb.

use std::io::{BufRead, BufReader, Lines};
use std::process::{Child, ChildStderr, Command, Stdio};

use test_support::require;

use crate::common::{TempFile, boot, kernel};

const CONNECT: &str = "set remotetimeout 100
set architecture i386:x86-64
target remote ";

const BOTH_WAYS: &str = r#"
printf "first %#lx\n", $rip
stepi 4
printf "fourth %#lx\n", $rip
reverse-stepi 4
printf "back %#lx\n", $rip
break *0x100009
continue
monitor where
continue 1000
monitor where
reverse-continue
monitor where
monitor goto 3
maintenance flush register-cache
printf "third %#lx\n", $rip
monitor nonsense
"#;

const TWO_PROCESSORS: &str = r#"
info threads
stepi 2
set var $rbx = 77
set var *(int *)0x2000 = 4711
printf "changed %d %d\n", $rbx, *(int *)0x2000
reverse-stepi
monitor where
thread 2
printf "second %#lx\n", $rip
kill
"#;

/// A guest that waits for gdb, and its gdb server's address.
struct PausedGuest {
    guest: Child,
    address: String,
    /// Kept open, so that the guest's writes succeed.
    _errors: Lines<BufReader<ChildStderr>>,
}

impl PausedGuest {
    /// Starts the guest. Returns `None` if gdb is not installed.
    fn new(arguments: &[&str]) -> Option<Self> {
        require!(program "gdb");
        let mut guest = boot(&[arguments, &["--gdb", "0"]].concat())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut errors = BufReader::new(guest.stderr.take().unwrap()).lines();
        let address = errors.find_map(|line| {
            let line = line.unwrap();
            Some(line.split_once("target remote ")?.1.to_owned())
        });
        Some(Self {
            guest,
            address: address.unwrap(),
            _errors: errors,
        })
    }

    /// Runs a gdb script, and returns its output.
    fn debug(&self, script: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("script");
        std::fs::write(&file, format!("{CONNECT}{}{script}", self.address)).unwrap();
        let gdb = Command::new("gdb")
            .args(["-nx", "-batch", "-x"])
            .arg(&file)
            .output()
            .unwrap();
        format!(
            "{}\n{}",
            String::from_utf8_lossy(&gdb.stdout),
            String::from_utf8_lossy(&gdb.stderr)
        )
    }
}

/// Runs a gdb script on the embedded guest, which then finishes. Returns `None` without gdb.
fn debug(script: &str, processors: &str) -> Option<String> {
    let mut waiting = PausedGuest::new(&["--guest", "embedded", "--cpus", processors])?;
    let text = waiting.debug(script);
    assert!(waiting.guest.wait().unwrap().success());
    Some(text)
}

fn assert_lines(text: &str, expected: &[&str]) {
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    for line in expected {
        assert!(lines.contains(line), "{line}: {text}");
    }
}

#[test]
#[ignore = "system test"]
fn gdb_steps_forwards_and_backwards() {
    let Some(text) = debug(BOTH_WAYS, "1") else {
        return;
    };
    // The embedded guest starts with three setup instructions, nine bytes in total. Its loop then
    // executes five instructions per iteration.
    let expected = [
        "first 0x100000",
        "fourth 0x10000c",
        "back 0x100000",
        "at instruction 3",
        "at instruction 5003",
        "at instruction 4998",
        "third 0x100009",
    ];
    assert_lines(&text, &expected);
    assert!(text.contains("monitor writer ADDRESS"));
}

#[test]
#[ignore = "system test"]
fn vcpus_are_writable_gdb_threads() {
    let Some(text) = debug(TWO_PROCESSORS, "2") else {
        return;
    };
    assert!(text.contains("Thread 1.2"), "{text}");
    // Reverse execution stops at the point where gdb changed the state. The second vCPU has not
    // been started, so it is still at the reset vector.
    let expected = [
        "changed 77 4711",
        "No more reverse-execution history.",
        "at instruction 2",
        "second 0xfff0",
    ];
    assert_lines(&text, &expected);
}

#[test]
#[ignore = "system test"]
fn gdb_can_reconnect() {
    let image = kernel(|a| {
        let mut forever = a.create_label();
        a.set_label(&mut forever).unwrap();
        a.jmp(forever).unwrap();
    });
    let file = TempFile::new("busy.elf", &image);
    let Some(mut waiting) = PausedGuest::new(&["--kernel", file.path()]) else {
        return;
    };
    let first = waiting.debug("\nbreak *0x10000c\nstepi 3\nmonitor where\ndetach\n");
    assert_lines(&first, &["at instruction 3"]);
    // After the first client detaches, its breakpoint is removed and the guest keeps running.
    let second = waiting.debug("\nmonitor where\ndisconnect\n");
    let at = |text: &str| {
        let mut lines = text.lines();
        let at = lines.find_map(|line| line.trim().strip_prefix("at instruction "));
        at.unwrap_or_else(|| panic!("{text}"))
            .parse::<u64>()
            .unwrap()
    };
    assert!(at(&second) > 3, "{second}");
    let third = waiting.debug("\nmonitor where\nkill\n");
    assert!(at(&third) > at(&second), "{third}");
    assert!(waiting.guest.wait().unwrap().success());
}

#[test]
#[ignore = "system test"]
fn gdb_accesses_fpu_registers() {
    let script = r#"
stepi
printf "control %#x %#x\n", $fctrl, $mxcsr
set var $st0 = 1.5
set var $mxcsr = 0x1f00
maintenance flush register-cache
printf "set %.2f %#x\n", $st0, $mxcsr
"#;
    if let Some(text) = debug(script, "1") {
        assert_lines(&text, &["control 0x40 0x1f80", "set 1.50 0x1f00"]);
    }
}
