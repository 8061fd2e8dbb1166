//! Runs the source or the destination as a process on this host, and reads its output.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::sides::now;

/// A process that is killed when this value is dropped.
pub(crate) struct MigrateProcess {
    child: Child,
    pub(crate) out: Receiver<Line>,
    errors: Receiver<Line>,
}

/// When a line was read, in nanoseconds since 1970.
pub(crate) type Line = (u64, String);

impl MigrateProcess {
    pub(crate) fn start(command: &mut Command) -> Result<Self> {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let out = spawn_line_reader(child.stdout.take().context("standard output")?);
        let errors = spawn_line_reader(child.stderr.take().context("standard error")?);
        Ok(Self { child, out, errors })
    }

    /// Waits for `words` on standard error, and returns the text that follows.
    pub(crate) fn wait_for_message(&self, words: &str) -> Result<String> {
        let mut last = String::new();
        while let Ok((_, line)) = self.errors.recv_timeout(TIMEOUT) {
            if let Some(rest) = line.strip_prefix(words) {
                return Ok(rest.to_owned());
            }
            last = line;
        }
        bail!("a process has ended, or printed nothing for a long time; its last line: {last}")
    }

    /// Tells the process, in the role of an operator, that it owns the guest.
    pub(crate) fn confirm_ownership(&self) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), Signal::USR1)?)
    }

    /// Kills the process with SIGKILL, so that it cannot react.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Waits until the process has been killed. Returns whether it had printed `words`.
    pub(crate) fn wait_until_killed(&mut self, words: &str) -> Result<bool> {
        let mut has_said = false;
        loop {
            match self.errors.recv_timeout(TIMEOUT) {
                Ok((_, line)) => has_said |= line.starts_with(words),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    bail!("no process was killed: less of the guest was transferred")
                }
            }
        }
        match self.child.wait()?.code() {
            None => Ok(has_said),
            Some(code) => bail!("no process was killed: it had already ended with code {code}"),
        }
    }
}

impl Drop for MigrateProcess {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.kill();
    }
}

fn spawn_line_reader(stream: impl Read + Send + 'static) -> Receiver<Line> {
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if sender.send((now(), line)).is_err() {
                return;
            }
        }
    });
    lines
}

/// The client's answers: the time and number of each.
pub(crate) fn parse_client_replies(
    lines: impl Iterator<Item = Line>,
) -> impl Iterator<Item = (u64, u64)> {
    lines.filter_map(|(at, line)| {
        let number = line.trim().strip_prefix("tick ")?.parse().ok()?;
        Some((at, number))
    })
}

/// How long a process may print nothing.
const TIMEOUT: Duration = Duration::from_secs(60);
