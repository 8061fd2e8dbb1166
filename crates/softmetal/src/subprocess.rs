//! Runs a VM in another process of this program. A process cannot leave its sandbox, so a command
//! that needs several VMs gives each its own process.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;
use std::{env, io, thread};

use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use crate::{invocation, signals};

/// Runs a [`command`] to its end.
pub(crate) fn run(
    option: (&str, &Path),
    options: &[OsString],
    guest_command: &[OsString],
) -> io::Result<ExitStatus> {
    wait(command(option, options, guest_command))
}

/// Builds a command that reruns this subcommand with `option` before `options`.
pub(crate) fn command(
    (option, value): (&str, &Path),
    options: &[OsString],
    guest_command: &[OsString],
) -> Command {
    let program =
        env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into());
    let mut command = Command::new(program);
    command
        .args(invocation::subcommand())
        .arg(option)
        .arg(value)
        .args(options)
        .arg("--")
        .args(guest_command);
    command
}

/// Runs `command`, and passes a termination signal on to it.
pub(crate) fn wait(mut command: Command) -> io::Result<ExitStatus> {
    let mut child = command.spawn()?;
    while child.try_wait()?.is_none() {
        if let Some(signal) = signals::pending().and_then(Signal::from_named_raw) {
            kill_process(Pid::from_child(&child), signal)?;
            break;
        }
        thread::sleep(Duration::from_millis(10));
    }
    child.wait()
}

/// Ends this process if its parent is killed.
pub(crate) fn end_with_parent() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}
