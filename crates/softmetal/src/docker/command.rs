//! Runs the user's command as a child process, and forwards signals to it.

use std::ffi::OsString;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Result;
use linux_guests::limits;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::flag;
use signal_hook::iterator::Signals;

use super::Variable;
use crate::invocation::inform;
use crate::job_control;

/// Runs the command, and returns its exit code as a shell would.
pub(super) fn run(words: &[OsString], variables: &[Variable]) -> Result<u8> {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    for (name, value) in variables {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    let mut child = match command.spawn().map_err(limits::explained) {
        Ok(child) => child,
        Err(error) => {
            inform(format_args!("{}: {error}", words[0].display()));
            return Ok(if error.kind() == ErrorKind::NotFound {
                127
            } else {
                126
            });
        }
    };
    let status = wait(&mut child)?;
    // Restore the default signal actions, so that another signal ends this process while it waits
    // for the daemon. The daemon still shuts down in the background.
    for signal in FORWARDED {
        flag::register_conditional_default(signal, Arc::new(AtomicBool::new(true)))?;
    }
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(1))
}

/// Waits for the child, forwarding signals to it. The handlers are installed only after the child
/// has started, so that it inherits ignored signals.
fn wait(child: &mut Child) -> Result<ExitStatus> {
    let mut signals = Signals::new(FORWARDED.iter().chain(&[SIGCHLD]))?;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        for signal in signals.wait() {
            // Do not forward signals that the terminal has already sent to the child. Compose would
            // treat the duplicate as a second Ctrl-C and kill its containers.
            let child_got_signal = [SIGINT, SIGQUIT].contains(&signal) && is_in_foreground();
            let passed =
                Signal::from_named_raw(signal).filter(|_| signal != SIGCHLD && !child_got_signal);
            if let Some(signal) = passed {
                let _ = kill_process(Pid::from_child(child), signal);
            }
        }
    }
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(job_control::is_in_foreground)
}

const FORWARDED: [i32; 4] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];
