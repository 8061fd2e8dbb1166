//! The terminal's mode is restored however the program ends.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};

use crate::common::{SOFTMETAL, TempFile, boot, kernel};
use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, tcgetattr};
use test_support::require;

/// Opens a pseudo-terminal, and returns both sides.
pub(crate) fn terminal() -> (File, File) {
    let user = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&user).unwrap();
    unlockpt(&user).unwrap();
    let name = ptsname(&user, Vec::new()).unwrap().into_string().unwrap();
    let program = open(
        name,
        OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC,
        Mode::empty(),
    );
    (user.into(), program.unwrap().into())
}

fn is_echo_enabled(terminal: &File) -> bool {
    let modes = tcgetattr(terminal).unwrap().local_modes;
    modes.contains(LocalModes::ECHO)
}

#[test]
fn signal_restores_terminal_mode() {
    let image = kernel(|a| {
        let mut forever = a.create_label();
        a.set_label(&mut forever).unwrap();
        a.jmp(forever).unwrap();
    });
    let guest = TempFile::new("busy.elf", &image);
    for signal in [Signal::TERM, Signal::HUP, Signal::INT] {
        let (_user, terminal) = terminal();
        assert!(is_echo_enabled(&terminal));
        let mut command = boot(&["--kernel", guest.path()]);
        // Restore the signal's default action in the child, since it may be inherited as ignored:
        // background jobs ignore SIGINT, and `nohup` ignores SIGHUP.
        let restore_default = move || {
            // SAFETY: no handler is installed.
            unsafe { libc::signal(signal.as_raw(), libc::SIG_DFL) };
            Ok(())
        };
        // SAFETY: `signal` is async-signal-safe.
        unsafe { command.pre_exec(restore_default) };
        let mut child = command
            .stdin(terminal.try_clone().unwrap())
            .spawn()
            .unwrap();
        while is_echo_enabled(&terminal) {
            assert_eq!(child.try_wait().unwrap(), None, "it runs");
            std::thread::yield_now();
        }
        kill_process(Pid::from_child(&child), signal).unwrap();
        let status = child.wait().unwrap();
        assert_eq!(status.signal(), Some(signal.as_raw()));
        assert!(is_echo_enabled(&terminal), "{signal:?}");
    }
}

#[test]
#[ignore = "system test"]
fn warm_run_prints_output_on_a_terminal() {
    require!(program "apt-get");
    let (mut user, terminal) = terminal();
    let mut child = boot(&["--warm", "--", "echo", "visible"])
        .stdin(terminal.try_clone().unwrap())
        .stdout(terminal)
        .spawn()
        .unwrap();
    let mut output = String::new();
    // The read ends with EIO when the program closes the terminal.
    let _ = user.read_to_string(&mut output);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert!(output.contains("visible"), "{output:?}");
}

/// Ctrl-C must end the VM during boot, when no guest process can receive it yet.
#[test]
#[ignore = "system test"]
fn ctrl_c_interrupts_boot() {
    require!(program "apt-get");
    for arguments in [&["--cold", "--", "sleep", "1000"][..], &[]] {
        let (mut user, terminal) = terminal();
        let mut child = boot(arguments)
            .stdin(terminal.try_clone().unwrap())
            .stdout(terminal.try_clone().unwrap())
            .spawn()
            .unwrap();
        while is_echo_enabled(&terminal) {
            assert_eq!(child.try_wait().unwrap(), None, "it runs");
            std::thread::yield_now();
        }
        user.write_all(b"\x03").unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(130), "{arguments:?}");
        assert!(is_echo_enabled(&terminal));
    }
}

#[test]
#[ignore = "system test"]
fn vm_runs_as_background_job_of_a_shell_with_job_control() {
    require!(program "setsid");
    let (_user, terminal) = terminal();
    // Start a shell with job control that owns the terminal, and let it run the VM in the
    // background.
    let program = SOFTMETAL;
    let job = format!(
        "set -m; {program} run --guest embedded --timeout 60 & wait $!; echo \"ended with $?\""
    );
    let mut shell = Command::new("setsid");
    let shell = shell.args(["--ctty", "--wait", "bash", "-c", &job]);
    let mut child = shell
        .stdin(terminal.try_clone().unwrap())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut text = String::new();
    let mut out = child.stdout.take().unwrap();
    out.read_to_string(&mut text).unwrap();
    child.wait().unwrap();
    assert!(text.contains("ended with 0"), "{text}");
    assert!(is_echo_enabled(&terminal), "it left the terminal alone");
}
