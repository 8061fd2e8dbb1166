//! Background processes and closed pipes: no output is lost, and commands get SIGPIPE. Skipped
//! without apt.

use std::io::{Read, Write};
use std::process::{Child, Stdio};

use crate::common::{boot, booted, run};
use rustix::pipe::fcntl_setpipe_size;
use test_support::require;

/// Commands that leave a background process behind. The first sleeps, and the second ignores
/// signals and keeps writing.
const LEFT: [&str; 2] = [
    "sleep 1000 &",
    "(trap '' TERM HUP; while :; do echo more; done) &",
];

/// The two ways to pass the same command.
fn invocations(commands: &str) -> [Vec<&str>; 2] {
    [vec!["--run", commands], vec!["--", "sh", "-c", commands]]
}

fn spawn_with_piped_stdout(arguments: &[&str]) -> Child {
    let mut command = booted(arguments);
    command.stdout(Stdio::piped()).stderr(Stdio::null());
    command.spawn().unwrap()
}

#[test]
#[ignore = "system test"]
fn background_process_loses_no_output() {
    require!(program "apt-get");
    for left in LEFT {
        let commands = format!("{left} seq 1 20000; exit 3");
        for arguments in invocations(&commands) {
            let mut child = spawn_with_piped_stdout(&arguments);
            let mut out = child.stdout.take().unwrap();
            // Shrink the pipe and read slowly, so that the guest's output blocks repeatedly.
            fcntl_setpipe_size(&out, 4096).unwrap();
            let mut text = Vec::new();
            let mut piece = [0; 512];
            while let Ok(count @ 1..) = out.read(&mut piece) {
                text.extend(&piece[..count]);
                std::thread::yield_now();
            }
            // Remove the background process's output first, because it can appear in the middle of
            // a line of `seq`.
            let own = String::from_utf8(text).unwrap().replace("more\n", "");
            let expected = (1..=20_000).map(|number: u32| number.to_string());
            assert!(own.lines().eq(expected), "{arguments:?}: {}", own.len());
            assert_eq!(child.wait().unwrap().code(), Some(3), "{arguments:?}");
        }
    }
}

/// Like `yes | head -n 1` on a host, the exit code is 128 + SIGPIPE.
#[test]
#[ignore = "system test"]
fn closed_stdout_raises_sigpipe() {
    require!(program "apt-get");
    for arguments in invocations("yes") {
        // Also send input that the command never reads. It must not keep the run from ending.
        let mut command = booted(&arguments);
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::null()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        let writer = std::thread::spawn(move || input.write_all(&vec![b'x'; 1 << 20]));
        let mut first = [0; 2];
        let mut out = child.stdout.take().unwrap();
        out.read_exact(&mut first).unwrap();
        drop(out);
        assert_eq!(&first, b"y\n");
        assert_eq!(child.wait().unwrap().code(), Some(141));
        let _ = writer.join().unwrap();
    }
}

/// Kernel messages also go to stderr, and closing it must not end the command.
#[test]
#[ignore = "system test"]
fn closed_stderr_keeps_exit_code() {
    require!(program "apt-get");
    let mut command = boot(&["--verbose", "--run", "yes >&2; exit 6"]);
    let command = command.stdout(Stdio::null());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = child.stderr.take().unwrap();
    errors.read_exact(&mut [0; 10]).unwrap();
    drop(errors);
    assert_eq!(child.wait().unwrap().code(), Some(6));
}

#[test]
#[ignore = "system test"]
fn script_continues_after_pipe_closes() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let share = dir.path().to_str().unwrap();
    let commands = "yes; echo after > after; exit 5";
    let mut child = spawn_with_piped_stdout(&["--share", share, "--run", commands]);
    let mut out = child.stdout.take().unwrap();
    out.read_exact(&mut [0; 2]).unwrap();
    drop(out);
    assert_eq!(child.wait().unwrap().code(), Some(5));
    let after = std::fs::read_to_string(dir.path().join("after"));
    assert_eq!(after.unwrap(), "after\n");
}

/// Each output line raises an interrupt that the driver treats as spurious. Linux must not disable
/// the IRQ because of that.
#[test]
#[ignore = "long test"]
fn long_large_console_output_does_not_make_linux_disable_the_irq() {
    require!(program "apt-get");
    let commands = "i=0; while [ $i -lt 100100 ]; do echo $i; i=$((i+1)); done > /dev/hvc0; dmesg | grep -c 'nobody cared'";
    let ended = run(&["--console=virtio", "--run", commands]);
    assert_eq!(ended.out, "0\n", "{}", ended.errors.len());
}
