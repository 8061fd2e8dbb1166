//! The guest kernel's part in a run's result: prints its reports, and writes `--kernel-log`.

mod modules;
mod reports;
mod sources;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use linux_guests::output;
use parking_lot::{Mutex, MutexGuard};

use crate::description::KernelReports;
use crate::invocation::{self, warn};
use crate::terminal_modes;
use reports::{Classifier, Kind, Report};
use sources::Sources;

/// Receives the console's output and the supervisor's records. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct KernelMessages(Arc<Mutex<Sources>>);

impl KernelMessages {
    pub(crate) fn push_console(&self, bytes: &[u8]) {
        self.sources().push_console(bytes);
    }

    pub(crate) fn push_status(&self, line: &str) {
        self.sources().push_status(line);
    }

    fn sources(&self) -> MutexGuard<'_, Sources> {
        self.0.lock()
    }
}

#[derive(Debug)]
pub(crate) struct KernelLog {
    pub(crate) messages: KernelMessages,
    settings: KernelReports,
    classifier: Classifier,
    file: Option<io::Result<File>>,
    /// When the first poll after the boot happened.
    booted_at: Option<Instant>,
    /// The time slices since the last message.
    silent_slices: u32,
    worst_warning: Option<Kind>,
    has_oops: bool,
    /// After an oops, the length of the guest's output, and since when it has had that length.
    silence: Option<(u64, Instant)>,
    /// The modules that the kernel has rejected as built for another one.
    pub(crate) rejected_modules: BTreeSet<String>,
    has_printed_report: bool,
}

impl KernelLog {
    /// Creates the log's file, which must happen outside the sandbox.
    pub(crate) fn open(settings: &KernelReports) -> Result<Self> {
        let file = settings.file.as_ref().map(|path| {
            let mut options = durable_files::private_options();
            let file = options.write(true).create(true).truncate(true).open(path);
            file.with_context(|| format!("cannot write {}", path.display()))
        });
        Ok(Self {
            messages: KernelMessages::default(),
            settings: settings.clone(),
            classifier: Classifier::default(),
            file: file.transpose()?.map(Ok),
            booted_at: None,
            silent_slices: 0,
            worst_warning: None,
            has_oops: false,
            silence: None,
            rejected_modules: BTreeSet::new(),
            has_printed_report: false,
        })
    }

    /// Handles the messages of a time slice. While the guest `is_booting`, no record is overdue.
    pub(crate) fn poll(&mut self, is_booting: bool) {
        if !is_booting {
            let now = self.booted_at.get_or_insert_with(Instant::now).elapsed();
            self.messages.sources().advance(now);
        }
        self.silent_slices = self.silent_slices.saturating_add(1);
        self.classify();
        if self.silent_slices == SILENT_SLICES {
            self.classifier.flush();
        }
        self.print_reports();
    }

    /// Prints the remaining reports, and returns the reasons for which the run fails.
    pub(crate) fn finish(&mut self) -> Vec<String> {
        self.messages.sources().advance(Duration::MAX);
        self.classify();
        self.classifier.flush();
        self.print_reports();
        self.account_for_lost_records();
        let stuck = self.messages.sources().stuck.take();
        if let Some(process) = stuck {
            self.count(Kind::HungTask);
            warn(format_args!(
                "a hung task has survived SIGKILL: process {process}"
            ));
        }
        let mut failures = Vec::new();
        if self.has_oops && !self.settings.allows_oops {
            failures.push(
                "the kernel reported an oops: if the test provokes it, add --allow-oops".to_owned(),
            );
        } else if let Some(kind) = self
            .worst_warning
            .filter(|_| self.settings.fails_on_warning)
        {
            failures.push(format!(
                "the kernel reported {kind}, and --fail-on-warning is set"
            ));
        }
        if let (Some(Err(error)), Some(path)) = (&self.file, &self.settings.file) {
            failures.push(format!("{} could not be written: {error}", path.display()));
        }
        failures
    }

    /// Whether to send `Streams::FLUSH_LOG` now.
    pub(crate) fn take_flush_request(&self) -> bool {
        self.messages.sources().take_flush_request()
    }

    /// Whether to give up on a guest that has printed `output_bytes`. An oops can leave locks held
    /// or work items stalled, and the run has failed anyway.
    pub(crate) fn is_silent_after_oops(&mut self, output_bytes: u64) -> bool {
        if !self.has_oops || !self.settings.ends_silent_guest {
            return false;
        }
        self.silence.take_if(|(bytes, _)| *bytes != output_bytes);
        let (_, since) = self
            .silence
            .get_or_insert_with(|| (output_bytes, Instant::now()));
        since.elapsed() > Duration::from_secs(60)
    }

    /// Counts an oops that the user has seen on the console.
    pub(crate) fn count_oops(&mut self) {
        self.count(Kind::Oops);
    }

    pub(crate) fn has_printed_report(&self) -> bool {
        self.has_printed_report
    }

    fn classify(&mut self) {
        let messages = self.messages.sources().take_messages();
        for message in messages {
            self.silent_slices = 0;
            if let Some(Ok(file)) = &mut self.file
                && let Err((error, _)) =
                    output::write_all(&*file, format!("{message}\n").as_bytes())
            {
                self.file = Some(Err(error));
            }
            if self.rejected_modules.len() < MODULES_MAX {
                self.rejected_modules
                    .extend(modules::rejected_module(&message.text).map(str::to_owned));
            }
            self.classifier.push(message);
        }
    }

    fn print_reports(&mut self) {
        for report in self.classifier.take_reports() {
            self.count(report.kind);
            let sources = self.messages.sources();
            let was_shown = self.settings.is_console_shown
                && report
                    .messages
                    .iter()
                    .all(|line| sources.was_on_console(line));
            if !was_shown {
                print(&report);
                self.has_printed_report = true;
            }
        }
    }

    fn count(&mut self, kind: Kind) {
        match kind {
            // A panic ends the run, which fails it.
            Kind::Panic => {}
            Kind::Oops => self.has_oops = true,
            _ => self.worst_warning = self.worst_warning.max(Some(kind)),
        }
    }

    fn account_for_lost_records(&mut self) {
        let messages = self.messages.clone();
        let sources = messages.sources();
        for kind in Kind::of_taint(sources.taint) {
            let is_known = if kind == Kind::Oops {
                self.has_oops
            } else {
                self.worst_warning.is_some()
            };
            if !is_known {
                self.count(kind);
                warn(format_args!(
                    "the kernel is tainted by {kind}, whose report is missing: {ADVICE}"
                ));
            }
        }
        // With a file, the console has supplied the records that were overwritten after the boot.
        let is_incomplete = match self.file {
            Some(_) => sources.first_sequence > Some(0),
            None => sources.has_lost_records && self.settings.fails_on_warning,
        };
        if is_incomplete {
            warn(format_args!(
                "the kernel has overwritten part of its log: {ADVICE}"
            ));
        }
    }
}

fn print(report: &Report) {
    let is_raw = terminal_modes::is_output_raw() && io::stderr().is_terminal();
    let end = if is_raw { "\r\n" } else { "\n" };
    let mut text = format!(
        "{}: the kernel reports {}:{end}",
        invocation::name(),
        report.kind
    );
    for message in &report.messages {
        let _ = write!(text, "{message}{end}");
    }
    let _ = output::write_all(io::stderr(), text.as_bytes());
}

/// A report is complete after this many time slices without a message. Host time would also pass
/// while a slow reader of the output stops the guest.
const SILENT_SLICES: u32 = 50;
const MODULES_MAX: usize = 16;
const ADVICE: &str = "add --append log_buf_len=16M";

#[cfg(test)]
mod tests;
