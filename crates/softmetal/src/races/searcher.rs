//! A search thread, with its own VM.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use linux_guests::output::complain;
use machine::{Machine, Outcome, Stop};
use race_finder::{Fault, Kernel, Location, Program, Report, Reproducer, ScheduleOutcome, Search};

use super::pairs::Pair;
use super::sources::HostSources;
use super::{SearchEvent, Shared, guest, recordings};
use crate::config::Config;
use crate::streams::GuestStatus;

/// Runs searcher `number` of `count`.
pub(super) fn search(
    config: &Config,
    shared: &Shared,
    (number, count): (u64, u64),
    events: &Sender<SearchEvent>,
) -> Result<()> {
    let is_over = || shared.is_over.load(Ordering::Relaxed);
    let Some((mut machine, kernel, status)) = guest::boot(config, &is_over)? else {
        return Ok(());
    };
    if number == 0 && !kernel.watches_memory() {
        complain(
            "this kernel has no BTF (CONFIG_DEBUG_INFO_BTF), so only errors that it reports itself are found",
        );
    } else if number == 0 && !kernel.watches_pages() {
        complain(
            "this kernel frees pages with an unknown function, so use after free is detected only for smaller objects",
        );
    }
    let kernel = Arc::new(kernel);
    let sources = HostSources::new(config);
    let focus = shared.check.as_ref();
    let focus = focus.map(|check| check.resolve_positions(&kernel, &mut machine, &sources));
    shared.started.fetch_add(1, Ordering::Relaxed);
    let mut searcher = Searcher {
        config,
        shared,
        events,
        kernel,
        sources,
        focus: focus.unwrap_or_default(),
        status,
        place: (number, count),
        started: Instant::now(),
        default_failures: 0,
    };
    let Some((pairs, each)) = &shared.pairs else {
        searcher.explore_schedules(machine, None, &is_over)?;
        return Ok(());
    };
    let waits = machine.checkpoint()?;
    while !is_over()
        && let Some(pair) = pairs.take_next()
    {
        machine.go_back(&waits)?;
        machine.type_text(&pair.serial_input());
        let end = Instant::now() + *each;
        machine = searcher
            .explore_schedules(machine, Some(pair), &|| is_over() || Instant::now() >= end)?;
    }
    Ok(())
}

/// A search thread's state, except for its VM.
struct Searcher<'a> {
    config: &'a Config,
    shared: &'a Shared,
    events: &'a Sender<SearchEvent>,
    kernel: Arc<Kernel>,
    sources: HostSources,
    /// The instruction addresses of each position that `--check` verifies.
    focus: Vec<Vec<u64>>,
    status: GuestStatus,
    /// The index of this search thread, and the total number of search threads.
    place: (u64, u64),
    started: Instant,
    /// How often the program has also failed under the default schedule.
    default_failures: u32,
}

impl Searcher<'_> {
    /// Searches from the VM's current state, and returns the VM.
    fn explore_schedules(
        &mut self,
        mut machine: Machine,
        pair: Option<Pair<'_>>,
        is_over: &dyn Fn() -> bool,
    ) -> Result<Machine> {
        let (number, count) = self.place;
        let mut search = Search::new(Arc::clone(&self.kernel), &mut machine, number, count)?;
        search.set_data_races(self.config.search.data_races);
        search.set_focus(self.focus.clone());
        search.start_coverage(&mut machine);
        let started = cpu_time_us();
        while !is_over() {
            let next = search.next(&mut machine, &mut self.status)?;
            self.shared.schedules.fetch_add(1, Ordering::Relaxed);
            let ScheduleOutcome::Found(found) = next else {
                continue;
            };
            let after = self.started.elapsed();
            if self.shared.is_new(&found.finding, &self.kernel) {
                let text;
                (machine, text) = self.report_finding(machine, &mut search, &found, pair)?;
                let Some(text) = text else {
                    self.shared.forget_finding(&found.finding, &self.kernel);
                    search.restart();
                    continue;
                };
                let between = pair.map_or_else(String::new, |pair| format!("{}: ", pair.name()));
                let text = between + &text;
                let _ = self.events.send(SearchEvent::Race { text, after });
            }
        }
        let (_, instructions) = search.counts();
        self.shared
            .instructions
            .fetch_add(instructions, Ordering::Relaxed);
        self.shared
            .cpu_time_us
            .fetch_add(cpu_time_us() - started, Ordering::Relaxed);
        let run = search.take_covered_functions(&mut machine);
        let mut coverage = self.shared.coverage.lock();
        coverage.add(self.kernel.symbols(), &run);
        if !self.kernel.can_inject_sleeps() {
            coverage.add_sleeps(search.sleeps());
        }
        drop(coverage);
        if let Some(check) = &self.shared.check {
            check.add_switch_counts(search.preemptions());
        }
        search.end(&mut machine);
        Ok(machine)
    }

    /// Minimizes and saves a finding. Returns the VM and the finding's description, which is `None`
    /// if the finding may not be a race.
    fn report_finding(
        &mut self,
        mut machine: Machine,
        search: &mut Search,
        found: &Reproducer,
        pair: Option<Pair<'_>>,
    ) -> Result<(Machine, Option<String>)> {
        let line = |address, place: Location<'_>| self.sources.describe(address, place);
        let Some(shrunk) = search.shrink(&mut machine, &mut self.status, found)? else {
            let text = found.finding.describe(&self.kernel, &line)
                + "\n  not saved: a second run did not repeat it";
            return Ok((machine, Some(text)));
        };
        if let Some(what) = program_failure(&found.finding.fault)
            && shrunk.is_usual
        {
            // The program also fails under the default schedule. Tolerate this a few times, because
            // the race may have happened before the checkpoint.
            self.default_failures += 1;
            if self.default_failures < DEFAULT_FAILURES_MAX {
                return Ok((machine, None));
            }
            bail!("{what}, also under the default schedule: see why with \"softmetal run\"");
        }
        let mut text = shrunk.found.finding.describe(&self.kernel, &line);
        text += &shrunk.describe_schedule(&self.kernel, search.injected_sleeps());
        let mut files = String::new();
        if let Some(reporter) = &self.shared.reporter {
            let delays = search.delays(&mut machine, &mut self.status, &shrunk)?;
            let report = Report::new(&self.kernel, &shrunk.found.finding, &delays, &self.sources);
            let version = self.kernel.version(&mut machine);
            let written = reporter.write(&report, &text, version.as_deref(), pair);
            files = written.with_context(|| format!("{text}\nwas found, but not reported"))?;
        }
        let kept = recordings::save(self.config, search, machine, (&shrunk, &text));
        let (machine, kept) = kept.with_context(|| format!("{text}\nwas found, but not saved"))?;
        text += &format!("\n  again: softmetal run --replay {kept} --gdb 1234{files}");
        Ok((machine, Some(text)))
    }
}

/// Describes `fault` if the program caused it, and not the kernel. The guest powers off after the
/// program has failed, and a checkpoint may lie between the report of that failure and the end.
fn program_failure(fault: &Fault) -> Option<&str> {
    let power_off = format!("{:?}", Stop::Outcome(Outcome::PowerOff));
    match fault {
        Fault::Program { what } => Some(what),
        Fault::Kernel { what } if what.contains(&power_off) => Some("the guest powered off"),
        _ => None,
    }
}

/// This thread's CPU time in microseconds.
fn cpu_time_us() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    let time = Duration::try_from(time).unwrap_or_default();
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Program for GuestStatus {
    fn failure(&mut self) -> Option<String> {
        let code = self.exit_code()?;
        Some(format!("the program ended with code {code}"))
    }

    fn forget(&mut self) {
        self.clear_exit_code();
    }
}

/// If the program fails this many times under the default schedule, the cause is assumed not to be
/// a race.
const DEFAULT_FAILURES_MAX: u32 = 5;
