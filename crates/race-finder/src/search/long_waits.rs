//! Finds races across long waits, such as for RCU.
//!
//! One task is made to sleep before an access. When another task has changed or freed that memory,
//! it is made to sleep too, and longer, so that the first one wakes up to the changed state. Idle
//! time is skipped, so the sleeps cost few instructions.

use std::collections::HashSet;
use std::ops::Range;

use machine::x86_dbt::debug::{StopReason, WatchKind, WatchedAddress, Watchpoint};
use machine::{DbtEngine, Machine, MachineStateError, Turns};

use super::focus::Focus;
use super::{Delay, Found, Program, Search};
use crate::detectors::{DEEP, Detectors, Ran, WatchMode};
use crate::kernel::Kernel;
use crate::registers::RSP;
use crate::stack::Stack;
use crate::tasks::send_to_sleep;

/// The state of one trial.
struct Trial<'a> {
    kernel: &'a Kernel,
    stage: Stage,
    /// The instructions that are still to be tried.
    untried: &'a mut HashSet<u64>,
    /// Number of changes that are left until the second task sleeps.
    changes: u32,
    /// Whether freeing any memory counts as a change.
    has_any_free: bool,
    holds: Vec<Delay>,
}

enum Stage {
    /// Waiting for a task that may sleep at an untried instruction.
    Arrival,
    /// Waiting for changes of the memory that the held task is about to access.
    Change {
        memory: Range<u64>,
        last_freed: Option<u64>,
    },
    /// Waiting until the task on this vCPU, which has made the change, may sleep.
    Changer(usize),
    Done,
}

impl Trial<'_> {
    fn stopped(&mut self, detectors: &Detectors, engine: &mut DbtEngine, reason: StopReason) {
        let number = engine.stopped_processor();
        let freed = &detectors.known.freed;
        match (&mut self.stage, reason) {
            (Stage::Arrival, StopReason::Address(at)) if self.untried.remove(&at) => {
                for cpu in engine.all_processors() {
                    cpu.debug_mut().remove_breakpoint(at);
                }
                self.arrive(detectors, engine, at);
            }
            (Stage::Change { memory, last_freed }, _) => {
                let has_freed = std::mem::replace(last_freed, freed.last()) != freed.last();
                let is_change = match reason {
                    StopReason::Watch { linear, write, .. } => write && memory.contains(&linear),
                    _ => has_freed && (self.has_any_free || freed.find(memory.start, 1).is_some()),
                };
                self.changes -= u32::from(is_change);
                if self.changes == 0 {
                    self.follow_changer(detectors, engine);
                }
            }
            (&mut Stage::Changer(changer), StopReason::Address(at))
                if changer == number && self.kernel.is_in_watched_module(at) =>
            {
                let held = self.hold(engine, 2 * SLEEP);
                self.stage = held.map_or(Stage::Changer(changer), |()| Stage::Done);
            }
            _ => {}
        }
    }

    fn arrive(&mut self, detectors: &Detectors, engine: &mut DbtEngine, at: u64) -> Option<()> {
        let number = engine.stopped_processor();
        let registers = engine.all_processors().nth(number)?.registers();
        self.hold(engine, SLEEP)?;
        detectors.stop_also_at(engine, &[]);
        let operand = detectors.instructions.at(at);
        let place = operand.and_then(|operand| operand.place(&registers));
        self.has_any_free |= place.is_none();
        if let Some((start, length)) = place {
            for cpu in engine.all_processors() {
                cpu.debug_mut().add_watchpoint(Watchpoint {
                    start: WatchedAddress::Linear(start),
                    length,
                    kind: WatchKind::Write,
                });
            }
        }
        self.stage = Stage::Change {
            memory: place.map_or(0..0, |(start, length)| start..start.saturating_add(length)),
            last_freed: detectors.known.freed.last(),
        };
        Some(())
    }

    /// Stops at the next access of a module, or on the return into one.
    fn follow_changer(&mut self, detectors: &Detectors, engine: &mut DbtEngine) -> Option<()> {
        let number = engine.stopped_processor();
        self.stage = Stage::Changer(number);
        let cpu = &*engine.all_processors().nth(number)?;
        let registers = cpu.registers();
        let stack = Stack::take(cpu, registers.rip, registers.gpr[RSP], DEEP);
        let callers = stack.words();
        let callers = callers.filter(|word| self.kernel.is_in_watched_module(*word));
        let stops: Vec<_> = detectors.instructions.addresses().chain(callers).collect();
        detectors.stop_also_at(engine, &stops);
        Some(())
    }

    /// Makes the task of the stopped vCPU sleep, if it may.
    fn hold(&mut self, engine: &mut DbtEngine, milliseconds: u32) -> Option<()> {
        let processor = engine.stopped_processor();
        let cpu = engine.all_processors().nth(processor)?;
        let before = cpu.registers();
        send_to_sleep(self.kernel, cpu, milliseconds)?;
        let delay = Delay::new(self.kernel, (processor, cpu), &before, Some(milliseconds));
        self.holds.push(delay);
        Some(())
    }
}

impl Search {
    /// The tasks that the search put to sleep before the latest schedule, in order. A finding of
    /// this schedule starts from a checkpoint at which they are asleep.
    #[must_use]
    pub fn holds(&self) -> &[Delay] {
        &self.holds
    }

    /// Returns to the checkpoint before the holds.
    pub(super) fn release(&mut self) {
        self.holds.clear();
        if let Some(unheld) = self.unheld.take() {
            (self.checkpoint, self.known) = unheld;
        }
    }

    /// Returns whether the next schedule is a trial. Only waits of modules make trials useful.
    pub(super) fn is_hold_due(&mut self) -> bool {
        let is_useful = self.sleeps().next().is_some() || !self.focus.is_empty();
        is_useful && self.kernel.can_hold_tasks() && self.trials.is_due(self.instructions)
    }

    /// Runs a schedule in which a task sleeps before the first untried instruction that it reaches.
    pub(super) fn hold(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
    ) -> Result<Option<Found>, MachineStateError> {
        let before = self.instructions;
        if self.trials.untried.is_empty() {
            let focus = self.focus.iter().flat_map(Focus::addresses);
            let all = self.detectors.instructions.addresses();
            self.trials.begin_pass(self.seed, focus, all);
        }
        let turns = Turns::Seeded(self.trials.seed);
        let (arrival, left) = self.send_tasks_to_sleep(machine, program, &turns)?;
        let mut found = match left {
            Some(left) => self.run(machine, program, turns.clone(), left, WatchMode::Nowhere)?,
            None => {
                self.schedules += 1;
                None
            }
        };
        if found.is_none() && self.holds.is_empty() {
            self.trials.untried.clear();
        } else if found.is_none() && arrival > 2 * NEAR {
            // Rarely executed code: the next trials, and other schedules, start shortly before it.
            self.release();
            found = self.run(machine, program, turns, arrival - NEAR, WatchMode::AtOwners)?;
            if found.is_none() {
                self.take_checkpoint(machine)?;
            }
        }
        self.trials.spend(self.instructions - before);
        Ok(found)
    }

    /// Takes a checkpoint after each hold, so that a finding can be shrunk and replayed like any
    /// other. Returns the instructions up to the first hold, and those after the last checkpoint in
    /// which a fault may show.
    fn send_tasks_to_sleep(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        turns: &Turns,
    ) -> Result<(u64, Option<u64>), MachineStateError> {
        self.roll_back(machine, turns, WatchMode::Nowhere)?;
        program.forget();
        let stops: Vec<_> = self.trials.untried.iter().copied().collect();
        self.detectors.stop_also_at(machine.parts_mut().0, &stops);
        let (changes, has_any_free) = VARIANTS[self.trials.variant() % VARIANTS.len()];
        let mut trial = Trial {
            kernel: &self.kernel,
            stage: Stage::Arrival,
            untried: &mut self.trials.untried,
            changes,
            has_any_free,
            holds: Vec::new(),
        };
        let mut arrival = None;
        let begin = machine.engine().ticks();
        let mut since = begin;
        let result = loop {
            let ran = self
                .detectors
                .run_round(machine, &mut |detectors, engine, reason| {
                    trial.stopped(detectors, engine, reason);
                });
            let now = machine.engine().ticks();
            if ran != Ran::Paused || program.failure().is_some() {
                // A hold made in this round is not in any checkpoint, so it cannot be replayed.
                break Ok(trial.holds.is_empty().then_some(now - since + 1));
            }
            if !trial.holds.is_empty() {
                let checkpoint = match machine.checkpoint() {
                    Ok(checkpoint) => std::mem::replace(&mut self.checkpoint, checkpoint),
                    Err(error) => break Err(error),
                };
                let known = std::mem::replace(&mut self.known, self.detectors.known());
                self.unheld.get_or_insert((checkpoint, known));
                self.holds.append(&mut trial.holds);
                arrival.get_or_insert(now - begin);
                since = now;
            }
            match trial.stage {
                Stage::Done => break Ok(Some(WAKING)),
                Stage::Arrival if now - since < ARRIVAL && !trial.untried.is_empty() => {}
                Stage::Arrival => break Ok(None),
                _ if now - since > CHANGE => break Ok(None),
                _ => {}
            }
        };
        self.instructions += machine.engine().ticks() - begin;
        self.detectors.stop_also_at(machine.parts_mut().0, &[]);
        Ok((arrival.unwrap_or(0), result?))
    }
}

/// Milliseconds that the first task sleeps: several RCU grace periods.
const SLEEP: u32 = 100;
/// Number of changes before the second task sleeps, and whether each free counts as one.
const VARIANTS: [(u32, bool); 4] = [(1, false), (1, true), (2, false), (2, true)];
/// Maximum numbers of instructions until the first task arrives, until the second has made its
/// change, and until the first has woken up and used its outdated state.
const ARRIVAL: u64 = 40_000_000;
const CHANGE: u64 = 2_000_000;
const WAKING: u64 = 600_000;
/// Instructions between a new checkpoint and the rarely executed code: more than one round.
const NEAR: u64 = 300_000;
