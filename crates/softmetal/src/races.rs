//! `softmetal races`: reruns a program from a checkpoint under many vCPU schedules, while detectors
//! watch the kernel.

mod check;
mod coverage;
mod guest;
mod pairs;
mod recordings;
mod report;
mod searcher;
mod sources;
mod stop_condition;

use std::collections::HashSet;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use indicatif::{ProgressBar, ProgressStyle};
use linux_guests::output::{self, complain};
use parking_lot::Mutex;
use race_finder::{Finding, Kernel};

use crate::config::Config;
use crate::signals;

use check::Check;
use coverage::Coverage;
use pairs::Pairs;
use report::Reporter;
use stop_condition::StopCondition;

/// State shared by the search threads. Its atomics publish no other data, so they are relaxed.
#[derive(Default)]
struct Shared {
    /// With `--pairs`: the pairs, and the time for each.
    pairs: Option<(Pairs, Duration)>,
    reporter: Option<Reporter>,
    check: Option<Check>,
    /// The keys of earlier findings.
    known: Mutex<HashSet<String>>,
    schedules: AtomicU64,
    /// The total instructions and CPU time (in microseconds) spent on the schedules tried so far.
    instructions: AtomicU64,
    cpu_time_us: AtomicU64,
    /// Which functions of modules have run.
    coverage: Mutex<Coverage>,
    /// The number of searchers whose guest has booted.
    started: AtomicU64,
    is_over: AtomicBool,
}

impl Shared {
    /// Creates the shared search state. Also returns the configuration for the searchers' VMs.
    fn new(config: &Config, searches: usize) -> Result<(Self, Config)> {
        sources::validate(&config.search)?;
        let check = config
            .search
            .check_race
            .as_deref()
            .map(Check::read)
            .transpose()?;
        let given = config.clone();
        let (config, pairs) = guest::configure(config, searches)?;
        let limit = StopCondition::new(&config.search).limit;
        let shared = Self {
            pairs: pairs.map(|pairs| {
                let each = pairs.time_per_pair(limit);
                (pairs, each)
            }),
            reporter: Reporter::new(given, &config.payload.own_modules)?,
            check,
            ..Self::default()
        };
        Ok((shared, config))
    }

    /// Whether a finding is unrelated to all earlier findings. One race can cause many findings,
    /// which are matched by their subjects.
    fn is_new(&self, finding: &Finding, kernel: &Kernel) -> bool {
        let mut subjects = finding.subjects(kernel);
        if subjects.is_empty() {
            subjects.push(finding.key(kernel));
        }
        let mut known = self.known.lock();
        let is_new = subjects.iter().all(|sign| !known.contains(sign));
        known.extend(subjects);
        is_new
    }

    /// Forgets a finding, so that it is reported if it occurs again.
    fn forget_finding(&self, finding: &Finding, kernel: &Kernel) {
        let mut known = self.known.lock();
        known.remove(&finding.key(kernel));
    }

    /// How many pairs have been tried.
    fn progress(&self) -> Option<String> {
        let (pairs, _) = self.pairs.as_ref()?;
        Some(format!(
            "{} of {} pairs",
            pairs.started_count(),
            pairs.count()
        ))
    }
}

/// A message from a search thread.
enum SearchEvent {
    Race { text: String, after: Duration },
    Failed(anyhow::Error),
}

/// Searches until the time is over, and prints each race once.
pub(crate) fn run(config: &Config) -> ExitCode {
    output::hold_back();
    let searches = thread::available_parallelism().map_or(1, usize::from);
    let (shared, config) = match Shared::new(config, searches) {
        Ok(shared) => shared,
        Err(error) => return crate::fail_to_start(&error),
    };
    let started = Instant::now();
    let stop_condition = StopCondition::new(&config.search);
    let (send, events) = mpsc::channel();
    let races = thread::scope(|scope| {
        for number in 0..searches {
            let (config, shared, send) = (&config, &shared, send.clone());
            scope.spawn(move || {
                let place = (number as u64, searches as u64);
                if let Err(error) = searcher::search(config, shared, place, &send) {
                    // The receiver may have stopped already.
                    let _ = send.send(SearchEvent::Failed(error));
                }
            });
        }
        drop(send);
        let races = print_races_until_done(&shared, &events, started, stop_condition);
        shared.is_over.store(true, Ordering::Relaxed);
        races
    });
    let schedules = shared.schedules.load(Ordering::Relaxed);
    match races {
        Ok(0) if schedules == 0 => {
            output::let_out();
            crate::fail_to_start(&anyhow!(
                "nothing was tried, as the guest was still booting"
            ))
        }
        Ok(races) => {
            let pairs = shared
                .progress()
                .map_or_else(String::new, |of| format!(" of {of}"));
            complain(format_args!(
                "{races} race{} in {schedules} schedules{pairs}, {:.0} s ({:.1} billion instructions in {:.1} s of CPU time)",
                if races == 1 { "" } else { "s" },
                started.elapsed().as_secs_f32(),
                shared.instructions.load(Ordering::Relaxed) as f64 / 1e9,
                shared.cpu_time_us.load(Ordering::Relaxed) as f64 / 1e6
            ));
            let coverage = shared.coverage.lock();
            if let Some(text) = coverage.describe() {
                complain(text);
            }
            match &shared.check {
                Some(check) => check.report_verdict(races),
                None if races == 0 => ExitCode::SUCCESS,
                None => ExitCode::FAILURE,
            }
        }
        Err(error) => {
            output::let_out();
            crate::fail_to_start(&error)
        }
    }
}

/// Prints races as they arrive, and returns their number.
fn print_races_until_done(
    shared: &Shared,
    events: &Receiver<SearchEvent>,
    started: Instant,
    stop_condition: StopCondition,
) -> Result<u32> {
    let style = ProgressStyle::with_template("{spinner} {msg}")?;
    let progress = ProgressBar::new_spinner().with_style(style);
    let (mut races, mut latest) = (0, None);
    // The time at which the first guest finished booting. The time limit counts from then.
    let mut since = None;
    loop {
        if since.is_none() && shared.started.load(Ordering::Relaxed) > 0 {
            since = Some(Instant::now());
        }
        let searched = since.map_or(Duration::ZERO, |since| since.elapsed());
        let schedules = shared.schedules.load(Ordering::Relaxed);
        progress.set_message(match since {
            None => format!("booting, {:.0} s", started.elapsed().as_secs_f32()),
            Some(_) => format!(
                "{schedules} schedules, {:.0} a second; {}{races} races",
                schedules as f64 / searched.as_secs_f64().max(0.1),
                shared.progress().map_or_else(String::new, |of| of + "; ")
            ),
        });
        let quiet = latest.map(|latest: Instant| latest.elapsed());
        if signals::pending().is_some() {
            break;
        }
        // Keep receiving until the searchers exit, so that no late finding is lost.
        if stop_condition.is_reached(searched, races, quiet) {
            shared.is_over.store(true, Ordering::Relaxed);
        }
        match events.recv_timeout(POLL_INTERVAL) {
            Ok(SearchEvent::Race { text, after }) => {
                races += 1;
                latest = Some(Instant::now());
                progress.suspend(|| {
                    complain(format_args!(
                        "race {races}, after {:.1} s: {text}\n",
                        after.as_secs_f32()
                    ));
                });
            }
            Ok(SearchEvent::Failed(error)) => return Err(error),
            Err(RecvTimeoutError::Timeout) => {}
            // All searchers have exited.
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    progress.finish_and_clear();
    Ok(races)
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);
