//! The search: runs many schedules from one checkpoint, then advances to the next checkpoint.

mod accesses;
mod causes;
mod delays;
mod focus;
mod long_waits;
mod results;
mod shrinking;
mod trials;

use std::collections::BTreeSet;
use std::sync::Arc;

use machine::Machine;
use machine::engines::Schedule;
use machine::snapshot::{Checkpoint, MachineStateError};

use crate::access_pairs::{PairPlanner, PairTest};
use crate::detectors::{DetectorState, Detectors, RunOutcome, Sleep, WatchMode};
use crate::finding::{Certainty, Fault, Finding};
use crate::kernel::Kernel;
use focus::{Focus, Preemption};
pub use results::{Delay, MinimalReproducer, Program, Reproducer, ScheduleOutcome};
use trials::Trials;

/// Searches for races by running a VM repeatedly with different vCPU schedules. The workload should
/// run forever. The search advances through it from one checkpoint to the next, so that programs
/// have warmed up by the time they are tested.
///
/// Call [`next`](Self::next) in a loop, as in the [crate's example](crate). After a finding,
/// [`shrink`](Self::shrink) minimizes its schedule, and [`delays`](Self::delays) provides the input
/// for a [`Report`](crate::Report).
#[derive(Debug)]
pub struct Search {
    kernel: Arc<Kernel>,
    detectors: Detectors,
    /// The checkpoint at which the search started.
    first: Checkpoint,
    checkpoint: Checkpoint,
    /// The detectors' state at the current checkpoint.
    detector_state: DetectorState,
    /// The instruction count at the current checkpoint.
    start_ticks: u64,
    seed: u64,
    step: u64,
    /// The number of schedules that remain to be run from the current checkpoint.
    remaining: u32,
    /// Pending special-purpose schedules, in reverse order.
    plans: Vec<Plan>,
    /// The pairs of accesses tested so far.
    pair_planner: PairPlanner,
    detects_data_races: bool,
    trials: Trials,
    /// Tasks that the search has put to sleep, as of the current checkpoint.
    injected_sleeps: Vec<Delay>,
    /// The checkpoint from before tasks were put to sleep. The search returns to it for the next
    /// schedule.
    before_injection: Option<(Checkpoint, DetectorState)>,
    focus: Vec<Focus>,
    /// The number of checkpoints until accesses are next recorded, and the full length of that
    /// interval. The interval grows while recordings yield no pairs to test.
    backoff: (u32, u32),
    /// Number of consecutive schedules that found a fault.
    consecutive_findings: u32,
    /// Number of checkpoints completed.
    checkpoint_count: u32,
    schedules: u64,
    instructions: u64,
}

/// The purpose of a schedule.
#[derive(Clone, Debug)]
enum Plan {
    /// Detect out-of-bounds accesses. This is slow and hardly depends on the schedule, so it runs
    /// once per checkpoint.
    Bounds,
    /// Record the accesses by modules, for finding data races. This is as slow as checking bounds.
    Accesses,
    /// Test a pair of accesses for a data race.
    TestPair(PairTest),
    /// Record the times at which vCPUs reach the code locations passed to `set_focus`.
    Visits,
    /// Preempt a vCPU at one of the locations passed to `set_focus`.
    Preempt(Preemption),
}

impl Search {
    /// Creates a search from the current state of `machine`.
    ///
    /// The seed starts at `first` and grows by `step` for each schedule. Pass 0 and 1 for a single
    /// search, or `i` and `n` for search `i` of `n` parallel ones.
    ///
    /// # Errors
    ///
    /// Fails if the VM cannot be checkpointed.
    pub fn new(
        kernel: Arc<Kernel>,
        machine: &mut Machine,
        first: u64,
        step: u64,
    ) -> Result<Self, MachineStateError> {
        let detectors = Detectors::new(Arc::clone(&kernel), machine);
        let checkpoint = machine.checkpoint()?;
        Ok(Self {
            kernel,
            detectors,
            first: checkpoint.clone(),
            checkpoint,
            detector_state: DetectorState::default(),
            start_ticks: 0,
            seed: first,
            step: step.max(1),
            remaining: 0,
            plans: Vec::new(),
            pair_planner: PairPlanner::default(),
            detects_data_races: false,
            trials: Trials::default(),
            injected_sleeps: Vec::new(),
            before_injection: None,
            focus: Vec::new(),
            backoff: (0, 0),
            consecutive_findings: 0,
            checkpoint_count: 0,
            schedules: 0,
            instructions: 0,
        })
    }

    /// Returns to the checkpoint at which the search started, and continues from there with new
    /// schedules.
    pub fn restart(&mut self) {
        self.undo_injection();
        (self.checkpoint, self.remaining, self.consecutive_findings) = (self.first.clone(), 0, 0);
        self.detector_state = DetectorState::default();
        self.plans.clear();
    }

    /// Enables or disables the search for data races.
    pub fn set_data_races(&mut self, enabled: bool) {
        self.detects_data_races = enabled;
    }

    /// Runs the next schedule.
    ///
    /// # Errors
    ///
    /// Fails if the VM cannot be rolled back to the current checkpoint.
    pub fn next(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
    ) -> Result<ScheduleOutcome, MachineStateError> {
        self.undo_injection();
        // Restart the search after many consecutive findings, because a fault that predates the
        // checkpoint shows up in every schedule.
        if self.consecutive_findings >= CONSECUTIVE_FINDINGS_MAX {
            self.restart();
        }
        self.seed = self.seed.wrapping_add(self.step);
        let advances = self.remaining == 0;
        if !advances && self.is_injection_due() {
            let found = self.try_sleep_injection(machine, program)?;
            self.consecutive_findings += u32::from(found.is_some());
            return Ok(found.map_or(ScheduleOutcome::Nothing, |found| {
                ScheduleOutcome::Found(Box::new(found))
            }));
        }
        let plan = if advances { None } else { self.plans.pop() };
        let found = match plan {
            Some(Plan::Accesses) => self.record_accesses(machine, program)?,
            Some(Plan::TestPair(pair_test)) => self.test_pair(machine, program, pair_test)?,
            Some(Plan::Visits) => self.record_visits(machine, program)?,
            Some(Plan::Preempt(preemption)) => self.preempt(machine, program, preemption)?,
            Some(Plan::Bounds) | None => {
                let (instructions, watch_mode) = match plan {
                    Some(_) => (CHECKPOINT_INTERVAL, WatchMode::OutOfBounds),
                    None if !advances => (schedule_length(self.seed), WatchMode::FreedOnly),
                    None if self.checkpoint_count < WARM_UP_CHECKPOINTS => {
                        (WARM_UP_INTERVAL, WatchMode::Allocations)
                    }
                    None => (CHECKPOINT_INTERVAL, WatchMode::Allocations),
                };
                let turns = Schedule::Seeded(self.seed);
                self.run(machine, program, turns, instructions, watch_mode)?
            }
        };
        if let Some(found) = found {
            self.consecutive_findings += 1;
            self.remaining = self.remaining.saturating_sub(1);
            return Ok(ScheduleOutcome::Found(Box::new(found)));
        }
        self.consecutive_findings = 0;
        if advances {
            self.take_checkpoint(machine)?;
        } else {
            self.remaining -= 1;
        }
        Ok(ScheduleOutcome::Nothing)
    }

    /// Takes a new checkpoint, and plans its schedules.
    fn take_checkpoint(&mut self, machine: &mut Machine) -> Result<(), MachineStateError> {
        let before = std::mem::replace(&mut self.checkpoint, machine.checkpoint()?);
        // Free the previous checkpoint, unless it is the initial one, which restarts need.
        if before != self.first {
            machine.forget(&before);
        }
        self.detector_state = self.detectors.snapshot();
        self.checkpoint_count += 1;
        self.remaining = if self.checkpoint_count < WARM_UP_CHECKPOINTS {
            0
        } else {
            SCHEDULES_PER_CHECKPOINT
        };
        self.plans.clear();
        if self.remaining > 0 {
            let (remaining, _) = &mut self.backoff;
            let is_due = *remaining == 0;
            *remaining = remaining.saturating_sub(1);
            self.plans.extend(is_due.then_some(Plan::Accesses));
            self.plans.push(Plan::Bounds);
            let has_focus = !self.focus.is_empty();
            self.plans.extend(has_focus.then_some(Plan::Visits));
        }
        Ok(())
    }

    /// Rolls the VM back to the current checkpoint, and runs it.
    fn run(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        turns: Schedule,
        instructions: u64,
        watch_mode: WatchMode,
    ) -> Result<Option<Reproducer>, MachineStateError> {
        self.roll_back(machine, &turns, watch_mode)?;
        program.forget();
        let begin = machine.engine().ticks();
        self.start_ticks = begin;
        let end = begin + instructions;
        self.schedules += 1;
        let fault = loop {
            let now = machine.engine().ticks();
            if now >= end {
                break None;
            }
            match self.detectors.run(machine, CHECK_INTERVAL.min(end - now)) {
                RunOutcome::Found(finding) => break Some(*finding),
                RunOutcome::Ended(stop) => {
                    let failure = program.failure();
                    let fault = match failure {
                        Some(what) => Fault::Program { what },
                        None => Fault::Kernel {
                            what: format!("the machine ended ({stop:?})"),
                        },
                    };
                    break Some(finding_without_stack(fault));
                }
                RunOutcome::Paused => {
                    if let Some(what) = program.failure() {
                        break Some(finding_without_stack(Fault::Program { what }));
                    }
                }
            }
        };
        let instructions = machine.engine().ticks() - begin;
        self.instructions += instructions;
        Ok(fault.map(|finding| Reproducer {
            finding,
            turns,
            instructions,
        }))
    }

    /// Rolls the VM back and disables the detectors, so that [`Reproducer::run`] reproduces the
    /// fault. Call [`resume`](Self::resume) before continuing the search.
    ///
    /// # Errors
    ///
    /// Fails if the VM cannot be rolled back.
    pub fn prepare_replay(
        &mut self,
        machine: &mut Machine,
        found: &Reproducer,
    ) -> Result<(), MachineStateError> {
        self.roll_back(machine, &found.turns, WatchMode::FreedOnly)?;
        self.detectors.set_enabled(machine, false);
        Ok(())
    }

    /// Enables the detectors again after [`prepare_replay`](Self::prepare_replay).
    pub fn resume(&mut self, machine: &mut Machine) {
        self.detectors.set_enabled(machine, true);
    }

    /// Ends the search and frees its checkpoints. The VM keeps its current state.
    pub fn end(mut self, machine: &mut Machine) {
        if self.before_injection.is_some() {
            machine.forget(&self.checkpoint);
            self.undo_injection();
        }
        machine.forget(&self.checkpoint);
        if self.first != self.checkpoint {
            machine.forget(&self.first);
        }
    }

    /// Rolls the VM back to the current checkpoint, and sets its schedule.
    fn roll_back(
        &mut self,
        machine: &mut Machine,
        turns: &Schedule,
        watch_mode: WatchMode,
    ) -> Result<(), MachineStateError> {
        machine.go_back(&self.checkpoint)?;
        self.detectors
            .restore(machine, &self.detector_state, watch_mode);
        machine.parts_mut().0.set_turns(turns.clone());
        Ok(())
    }

    /// Starts to record which functions run: see
    /// [`take_covered_functions`](Self::take_covered_functions).
    pub fn start_coverage(&mut self, machine: &mut Machine) {
        let processors = machine.parts_mut().0.all_processors();
        processors.for_each(|processor| processor.profile_mut().record_new_code(true));
    }

    /// Returns the start addresses of the kernel functions that have run since
    /// [recording](Self::start_coverage) started, or since the last call.
    pub fn take_covered_functions(&mut self, machine: &mut Machine) -> BTreeSet<u64> {
        let symbols = self.kernel.symbols();
        let processors = machine.parts_mut().0.all_processors();
        let code = processors.flat_map(|processor| processor.profile_mut().take_new_code());
        code.filter_map(|address| symbols.function_start(address))
            .collect()
    }

    /// Returns the functions of watched modules that were seen to sleep. Races across such a wait
    /// are found only if the search [can inject sleeps](Kernel::can_inject_sleeps).
    pub fn sleeps(&self) -> impl Iterator<Item = &Sleep> {
        self.detectors.sleeps.found.iter()
    }

    /// Returns the number of schedules run and the total number of instructions executed.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.schedules, self.instructions)
    }
}

fn finding_without_stack(fault: Fault) -> Finding {
    Finding {
        fault,
        certainty: Certainty::Certain,
        processor: 0,
        stack: Vec::new(),
        origin: None,
    }
}

/// Returns the length of a schedule in instructions. Most schedules cover a few system calls, but
/// some are long enough for timers and RCU callbacks to run.
fn schedule_length(seed: u64) -> u64 {
    match seed % 16 {
        0 => 8_000_000,
        1..=4 => 1_600_000,
        _ => 400_000,
    }
}

/// Number of instructions between checkpoints.
const CHECKPOINT_INTERVAL: u64 = 1_000_000;
/// Number of checkpoints in the program's warm-up phase, `WARM_UP_INTERVAL` instructions apart.
const WARM_UP_CHECKPOINTS: u32 = 12;
const WARM_UP_INTERVAL: u64 = 5_000_000;
/// Number of schedules per checkpoint.
const SCHEDULES_PER_CHECKPOINT: u32 = 60;
/// Number of instructions between checks for a failure of the program.
const CHECK_INTERVAL: u64 = 200_000;
/// After this many consecutive findings, the checkpoint is assumed to be corrupt already.
const CONSECUTIVE_FINDINGS_MAX: u32 = 10;
