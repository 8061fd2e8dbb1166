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

use machine::{Checkpoint, Machine, MachineStateError, Turns};

use crate::access_pairs::{PairTest, Tried};
use crate::detectors::{DetectorState, Detectors, Ran, Sleep, WatchMode};
use crate::finding::{Certainty, Fault, Finding};
use crate::kernel::Kernel;
use focus::{Focus, Preemption};
pub use results::{Delay, Found, Next, Program, Shrunk};
use trials::Trials;

/// Runs a VM repeatedly with different vCPU schedules. The workload should run forever: the search
/// advances through it checkpoint by checkpoint, so programs are warmed up when tested.
#[derive(Debug)]
pub struct Search {
    kernel: Arc<Kernel>,
    detectors: Detectors,
    /// The checkpoint at which the search started.
    first: Checkpoint,
    checkpoint: Checkpoint,
    /// The detectors' state at the current checkpoint.
    known: DetectorState,
    /// The instruction count at the current checkpoint.
    began: u64,
    seed: u64,
    step: u64,
    /// Number of schedules left to run from the current checkpoint.
    left: u32,
    /// Pending special-purpose schedules, in reverse order.
    plans: Vec<Plan>,
    /// The pairs of accesses tested so far.
    tried: Tried,
    has_data_races: bool,
    trials: Trials,
    /// Tasks that the search has put to sleep, as of the current checkpoint.
    holds: Vec<Delay>,
    /// The checkpoint before tasks were put to sleep, from which the search continues.
    unheld: Option<(Checkpoint, DetectorState)>,
    focus: Vec<Focus>,
    /// Checkpoints until accesses are recorded again, and the previous interval, which grows while
    /// nothing new is found.
    backoff: (u32, u32),
    /// Number of consecutive schedules that found a fault.
    found: u32,
    /// Number of checkpoints completed.
    moments: u32,
    schedules: u64,
    instructions: u64,
}

/// The purpose of a schedule.
#[derive(Clone, Debug)]
enum Plan {
    /// Detect out-of-bounds accesses. This is ten times slower and hardly depends on the schedule,
    /// so it runs once per checkpoint.
    Bounds,
    /// Record the accesses by modules, for finding data races. This is as slow as checking bounds.
    Accesses,
    /// Test a pair of accesses for a data race.
    TestPair(PairTest),
    /// Record when vCPUs reach the positions in focus.
    Visits,
    /// Preempt a vCPU at a position in focus.
    Preempt(Preemption),
}

impl Search {
    /// Creates a search from the current state of `machine`. To share the work, several searches
    /// can use different `first` seeds, and their number as `step`.
    ///
    /// # Errors
    ///
    /// If the machine contains something that cannot be saved.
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
            known: DetectorState::default(),
            began: 0,
            seed: first,
            step: step.max(1),
            left: 0,
            plans: Vec::new(),
            tried: Tried::default(),
            has_data_races: false,
            trials: Trials::default(),
            holds: Vec::new(),
            unheld: None,
            focus: Vec::new(),
            backoff: (0, 0),
            found: 0,
            moments: 0,
            schedules: 0,
            instructions: 0,
        })
    }

    /// Continues from the start of the search, with new schedules.
    pub fn begin_anew(&mut self) {
        self.release();
        (self.checkpoint, self.left, self.found) = (self.first.clone(), 0, 0);
        self.known = DetectorState::default();
        self.plans.clear();
    }

    /// Enables or disables the search for data races.
    pub fn set_data_races(&mut self, looks: bool) {
        self.has_data_races = looks;
    }

    /// Runs the next schedule.
    ///
    /// # Errors
    ///
    /// If the VM cannot be rolled back to the current checkpoint.
    pub fn next(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
    ) -> Result<Next, MachineStateError> {
        self.release();
        // A fault that predates the checkpoint shows up in every schedule.
        if self.found >= BROKEN {
            self.begin_anew();
        }
        self.seed = self.seed.wrapping_add(self.step);
        let goes_on = self.left == 0;
        if !goes_on && self.is_hold_due() {
            let found = self.hold(machine, program)?;
            self.found += u32::from(found.is_some());
            return Ok(found.map_or(Next::Nothing, |found| Next::Found(Box::new(found))));
        }
        let plan = if goes_on { None } else { self.plans.pop() };
        let found = match plan {
            Some(Plan::Accesses) => self.record_accesses(machine, program)?,
            Some(Plan::TestPair(meeting)) => self.test_pair(machine, program, meeting)?,
            Some(Plan::Visits) => self.record_visits(machine, program)?,
            Some(Plan::Preempt(preemption)) => self.preempt(machine, program, preemption)?,
            Some(Plan::Bounds) | None => {
                let (instructions, watch_mode) = match plan {
                    Some(_) => (FORWARD, WatchMode::AroundObjects),
                    None if !goes_on => (length(self.seed), WatchMode::Nowhere),
                    None if self.moments < COLD => (COLD_FORWARD, WatchMode::AtOwners),
                    None => (FORWARD, WatchMode::AtOwners),
                };
                let turns = Turns::Seeded(self.seed);
                self.run(machine, program, turns, instructions, watch_mode)?
            }
        };
        if let Some(found) = found {
            self.found += 1;
            self.left = self.left.saturating_sub(1);
            return Ok(Next::Found(Box::new(found)));
        }
        self.found = 0;
        if goes_on {
            self.take_checkpoint(machine)?;
        } else {
            self.left -= 1;
        }
        Ok(Next::Nothing)
    }

    /// Takes a new checkpoint, and plans its schedules.
    fn take_checkpoint(&mut self, machine: &mut Machine) -> Result<(), MachineStateError> {
        let before = std::mem::replace(&mut self.checkpoint, machine.checkpoint()?);
        if before != self.first {
            machine.forget(&before);
        }
        self.known = self.detectors.known();
        self.moments += 1;
        self.left = if self.moments < COLD { 0 } else { SCHEDULES };
        self.plans.clear();
        if self.left > 0 {
            let (left, _) = &mut self.backoff;
            let is_due = *left == 0;
            *left = left.saturating_sub(1);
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
        turns: Turns,
        instructions: u64,
        watch_mode: WatchMode,
    ) -> Result<Option<Found>, MachineStateError> {
        self.roll_back(machine, &turns, watch_mode)?;
        program.forget();
        let begin = machine.engine().ticks();
        self.began = begin;
        let end = begin + instructions;
        self.schedules += 1;
        let fault = loop {
            let now = machine.engine().ticks();
            if now >= end {
                break None;
            }
            match self.detectors.run(machine, CHECK_INTERVAL.min(end - now)) {
                Ran::Found(finding) => break Some(*finding),
                Ran::Ended(stop) => {
                    let failure = program.failure();
                    let fault = match failure {
                        Some(what) => Fault::Program { what },
                        None => Fault::Kernel {
                            what: format!("the machine ended ({stop:?})"),
                        },
                    };
                    break Some(without_place(fault));
                }
                Ran::Paused => {
                    if let Some(what) = program.failure() {
                        break Some(without_place(Fault::Program { what }));
                    }
                }
            }
        };
        let instructions = machine.engine().ticks() - begin;
        self.instructions += instructions;
        Ok(fault.map(|finding| Found {
            finding,
            turns,
            instructions,
        }))
    }

    /// Hands out the machine at the start of a finding, without detectors: running it leads to the
    /// fault. Return it with [`resume`](Self::resume).
    ///
    /// # Errors
    ///
    /// If the machine cannot be reset.
    pub fn lend(&mut self, machine: &mut Machine, found: &Found) -> Result<(), MachineStateError> {
        self.roll_back(machine, &found.turns, WatchMode::Nowhere)?;
        self.detectors.watch(machine, false);
        Ok(())
    }

    /// Takes the machine back.
    pub fn resume(&mut self, machine: &mut Machine) {
        self.detectors.watch(machine, true);
    }

    /// Ends the search. The machine keeps its current state, and drops the saved ones.
    pub fn end(mut self, machine: &mut Machine) {
        if self.unheld.is_some() {
            machine.forget(&self.checkpoint);
            self.release();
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
        turns: &Turns,
        watch_mode: WatchMode,
    ) -> Result<(), MachineStateError> {
        machine.go_back(&self.checkpoint)?;
        self.detectors.begin_with(machine, &self.known, watch_mode);
        machine.parts_mut().0.set_turns(turns.clone());
        Ok(())
    }

    /// Starts to record which functions run: see [`functions_run`](Self::functions_run).
    pub fn note_functions(&mut self, machine: &mut Machine) {
        let processors = machine.parts_mut().0.all_processors();
        processors.for_each(|processor| processor.profile_mut().record_new_code(true));
    }

    /// Returns the start addresses of the kernel functions that have run since
    /// [recording](Self::note_functions) started, or since the last call.
    pub fn functions_run(&mut self, machine: &mut Machine) -> BTreeSet<u64> {
        let symbols = self.kernel.symbols();
        let processors = machine.parts_mut().0.all_processors();
        let code = processors.flat_map(|processor| processor.profile_mut().take_new_code());
        code.filter_map(|address| symbols.start(address)).collect()
    }

    /// The functions of watched modules that were seen to sleep. Races across such a wait are
    /// only found if the search [can hold tasks](Kernel::can_hold_tasks).
    pub fn sleeps(&self) -> impl Iterator<Item = &Sleep> {
        self.detectors.sleeps.found.iter()
    }

    /// Number of schedules run, and of their instructions.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.schedules, self.instructions)
    }
}

fn without_place(fault: Fault) -> Finding {
    Finding {
        fault,
        certainty: Certainty::Certain,
        processor: 0,
        stack: Vec::new(),
        origin: None,
    }
}

/// Returns the length of a schedule: usually that of a few system calls, sometimes long enough for
/// timers and RCU callbacks.
fn length(seed: u64) -> u64 {
    match seed % 16 {
        0 => 8_000_000,
        1..=4 => 1_600_000,
        _ => 400_000,
    }
}

/// Number of instructions between checkpoints.
const FORWARD: u64 = 1_000_000;
/// Number of checkpoints in the program's warm-up phase, `COLD_FORWARD` instructions apart.
const COLD: u32 = 12;
const COLD_FORWARD: u64 = 5_000_000;
/// Number of schedules per checkpoint.
const SCHEDULES: u32 = 60;
/// Number of instructions between checks for a failure of the program.
const CHECK_INTERVAL: u64 = 200_000;
/// Number of consecutive schedules with a fault after which it must have existed before.
const BROKEN: u32 = 10;
