//! A host process and its reports.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use linux_guests::output::say;

use crate::report::{Report, now};
use vm_failover::Event;

/// A host process, killed when this value is dropped or this program ends.
#[derive(Debug)]
pub(crate) struct HostProcess {
    pub(crate) name: String,
    /// Whether the host started as another host's backup.
    pub(crate) follows: bool,
    /// Whether the host belongs to a cluster.
    pub(crate) is_member: bool,
    child: Child,
    lines: Receiver<String>,
    /// All reports that the host has printed.
    pub(crate) reports: Vec<Report>,
    /// The last line of the process's output that was not a report.
    last_output: String,
    pub(crate) killed_at: Option<u64>,
}

impl HostProcess {
    pub(crate) fn start(name: &str, arguments: &[String], shows: bool) -> Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["host", "--until-stdin-ends", "--name", name])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let errors = child.stderr.take().context("standard error")?;
        let (sender, lines) = mpsc::channel();
        let own_name = name.to_owned();
        thread::spawn(move || {
            for line in BufReader::new(errors).lines().map_while(Result::ok) {
                if shows {
                    say(format_args!("{own_name}: {line}"));
                }
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(Self {
            name: name.to_owned(),
            follows: arguments.iter().any(|argument| argument == "--join"),
            is_member: arguments.iter().any(|argument| argument == "--members"),
            child,
            lines,
            reports: Vec::new(),
            last_output: String::new(),
            killed_at: None,
        })
    }

    /// Waits for a report that `wanted` accepts, among all reports.
    pub(crate) fn wait<T>(&mut self, wanted: impl Fn(&Event) -> Option<T>) -> Result<(u64, T)> {
        self.wait_since(0, wanted)
    }

    /// Like [`wait`](Self::wait), without the first `seen` reports.
    pub(crate) fn wait_since<T>(
        &mut self,
        mut seen: usize,
        wanted: impl Fn(&Event) -> Option<T>,
    ) -> Result<(u64, T)> {
        let end = Instant::now() + TIMEOUT;
        loop {
            while let Some(report) = self.reports.get(seen) {
                if let Some(found) = wanted(&report.what) {
                    return Ok((report.at, found));
                }
                seen += 1;
            }
            let left = end.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => self.hear(line),
                Err(_) => bail!(
                    "host {} exited or made no progress; its last output: {}",
                    self.name,
                    self.last_output
                ),
            }
        }
    }

    /// Fails if the process has exited, unless it had to halt.
    pub(crate) fn ensure_runs(&mut self) -> Result<()> {
        self.listen();
        let has_halted = self
            .reports
            .iter()
            .any(|report| report.what == Event::Halted);
        if self.killed_at.is_none() && !has_halted && self.child.try_wait()?.is_some() {
            self.wait(|_| None::<()>)?;
        }
        Ok(())
    }

    /// Waits until the process has exited, and returns its last line that was not a report.
    pub(crate) fn wait_for_end(&mut self) -> Result<&str> {
        let end = Instant::now() + TIMEOUT;
        loop {
            match self
                .lines
                .recv_timeout(end.saturating_duration_since(Instant::now()))
            {
                Ok(line) => self.hear(line),
                Err(RecvTimeoutError::Disconnected) => return Ok(&self.last_output),
                Err(RecvTimeoutError::Timeout) => bail!("timed out: host {} still runs", self.name),
            }
        }
    }

    /// Reads the reports that have arrived.
    pub(crate) fn listen(&mut self) {
        while let Ok(line) = self.lines.try_recv() {
            self.hear(line);
        }
    }

    fn hear(&mut self, line: String) {
        match Report::read(&line) {
            Some(report) => self.reports.push(report),
            None => self.last_output = line,
        }
    }

    /// Uses SIGKILL, so that the host cannot send anything more.
    pub(crate) fn kill(&mut self) -> Result<u64> {
        let at = now();
        self.child.kill()?;
        self.child.wait()?;
        self.killed_at = Some(at);
        Ok(at)
    }
}

impl Drop for HostProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// How long to wait for a report.
const TIMEOUT: Duration = Duration::from_secs(120);
