//! Host commands that serve addresses on the guest's network, like inetd.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};

/// The shell command for each address, and the running processes.
#[derive(Debug, Default)]
pub(super) struct Services {
    commands: Vec<(SocketAddrV4, String)>,
    running: Vec<Child>,
}

impl Services {
    pub(super) fn add(&mut self, at: SocketAddrV4, command: &str) {
        self.commands.push((at, command.to_owned()));
    }

    /// Spawns the service for `at`, and returns a socket to its stdin and stdout. `None` if there
    /// is no such service.
    pub(super) fn start(&mut self, at: SocketAddrV4) -> Option<io::Result<UnixStream>> {
        let (_, command) = self.commands.iter().find(|(own, _)| *own == at)?;
        let running = &mut self.running;
        running.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        if running.len() >= RUNNING_MAX {
            return Some(Err(io::ErrorKind::QuotaExceeded.into()));
        }
        let started = UnixStream::pair().and_then(|(ours, its)| {
            ours.set_nonblocking(true)?;
            let its = OwnedFd::from(its);
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", command]).stdin(its.try_clone()?);
            running.push(shell.stdout(its).spawn()?);
            Ok(ours)
        });
        Some(started.inspect_err(|error| log::warn!("cannot run {command}: {error}")))
    }
}

/// Limits the number of service processes that a guest can start on the host.
const RUNNING_MAX: usize = 256;
