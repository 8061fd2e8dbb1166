//! Finds races across long waits, such as for RCU.
//!
//! The first task is put to sleep right before a memory access. Once a second task has changed or
//! freed that memory, the second task is put to sleep for longer, so that the first task wakes up
//! to the changed state. Idle time is skipped, so the sleeps cost few instructions.

use std::collections::HashSet;
use std::ops::Range;

use machine::Machine;
use machine::engines::{DbtEngine, Schedule};
use machine::snapshot::MachineStateError;
use machine::x86_dbt::debug::{StopReason, WatchKind, WatchedAddress, Watchpoint};

use super::focus::Focus;
use super::{Delay, Program, Reproducer, Search};
use crate::detectors::{Detectors, FULL_STACK_WORDS, RunOutcome, WatchMode};
use crate::kernel::Kernel;
use crate::registers::RSP;
use crate::stack::Stack;
use crate::tasks::inject_sleep;

/// The state of one sleep-injection run.
struct Trial<'a> {
    kernel: &'a Kernel,
    stage: Stage,
    /// The instructions that are still to be tried.
    untried: &'a mut HashSet<u64>,
    /// How many more times the memory must change before the second task is put to sleep.
    changes: u32,
    /// Whether freeing any memory counts as a change.
    counts_any_free: bool,
    injected_sleeps: Vec<Delay>,
}

enum Stage {
    /// Waiting for a task to reach an untried instruction in a context that allows sleeping.
    AwaitAccess,
    /// Waiting for changes to the memory that the sleeping task is about to access.
    AwaitWrite {
        memory: Range<u64>,
        last_freed: Option<u64>,
    },
    /// The task on the given vCPU has changed the memory. Waiting for it to reach a context that
    /// allows sleeping.
    AwaitWriterSleep(usize),
    Done,
}

impl Trial<'_> {
    fn handle_stop(&mut self, detectors: &Detectors, engine: &mut DbtEngine, reason: StopReason) {
        let vcpu = engine.stopped_processor();
        let freed = &detectors.state.freed;
        match (&mut self.stage, reason) {
            (Stage::AwaitAccess, StopReason::Address(at)) if self.untried.remove(&at) => {
                for cpu in engine.all_processors() {
                    cpu.debug_mut().remove_breakpoint(at);
                }
                self.delay_first_task(detectors, engine, at);
            }
            (Stage::AwaitWrite { memory, last_freed }, _) => {
                let has_freed = std::mem::replace(last_freed, freed.last_freed_address())
                    != freed.last_freed_address();
                let is_change = match reason {
                    StopReason::Watch { linear, write, .. } => write && memory.contains(&linear),
                    _ => {
                        has_freed && (self.counts_any_free || freed.find(memory.start, 1).is_some())
                    }
                };
                self.changes -= u32::from(is_change);
                if self.changes == 0 {
                    self.track_writer(detectors, engine);
                }
            }
            (&mut Stage::AwaitWriterSleep(writer), StopReason::Address(at))
                if writer == vcpu && self.kernel.is_in_watched_module(at) =>
            {
                let held = self.try_sleep_injection(engine, 2 * SLEEP_MS);
                self.stage = held.map_or(Stage::AwaitWriterSleep(writer), |()| Stage::Done);
            }
            _ => {}
        }
    }

    fn delay_first_task(
        &mut self,
        detectors: &Detectors,
        engine: &mut DbtEngine,
        at: u64,
    ) -> Option<()> {
        let vcpu = engine.stopped_processor();
        let registers = engine.all_processors().nth(vcpu)?.registers();
        self.try_sleep_injection(engine, SLEEP_MS)?;
        detectors.set_extra_breakpoints(engine, &[]);
        let operand = detectors.instructions.operand_at(at);
        let range = operand.and_then(|operand| operand.address_range(&registers));
        self.counts_any_free |= range.is_none();
        if let Some((start, length)) = range {
            for cpu in engine.all_processors() {
                cpu.debug_mut().add_watchpoint(Watchpoint {
                    start: WatchedAddress::Linear(start),
                    length,
                    kind: WatchKind::Write,
                });
            }
        }
        self.stage = Stage::AwaitWrite {
            memory: range.map_or(0..0, |(start, length)| start..start.saturating_add(length)),
            last_freed: detectors.state.freed.last_freed_address(),
        };
        Some(())
    }

    /// Sets breakpoints that stop the writing task at its next memory access in a module, or when
    /// it returns into a module.
    fn track_writer(&mut self, detectors: &Detectors, engine: &mut DbtEngine) -> Option<()> {
        let vcpu = engine.stopped_processor();
        self.stage = Stage::AwaitWriterSleep(vcpu);
        let cpu = &*engine.all_processors().nth(vcpu)?;
        let registers = cpu.registers();
        let stack = Stack::capture(cpu, registers.rip, registers.gpr[RSP], FULL_STACK_WORDS);
        let callers = stack.words();
        let callers = callers.filter(|word| self.kernel.is_in_watched_module(*word));
        let breakpoints: Vec<_> = detectors.instructions.addresses().chain(callers).collect();
        detectors.set_extra_breakpoints(engine, &breakpoints);
        Some(())
    }

    /// Puts the stopped vCPU's task to sleep. Returns `None` if the task is not allowed to sleep
    /// here.
    fn try_sleep_injection(&mut self, engine: &mut DbtEngine, milliseconds: u32) -> Option<()> {
        let processor = engine.stopped_processor();
        let cpu = engine.all_processors().nth(processor)?;
        let before = cpu.registers();
        inject_sleep(self.kernel, cpu, milliseconds)?;
        let delay = Delay::new(self.kernel, (processor, cpu), &before, Some(milliseconds));
        self.injected_sleeps.push(delay);
        Some(())
    }
}

impl Search {
    /// Returns the sleeps that the search injected before the latest schedule, in order. A finding
    /// from that schedule replays from a checkpoint at which the tasks are already asleep.
    #[must_use]
    pub fn injected_sleeps(&self) -> &[Delay] {
        &self.injected_sleeps
    }

    /// Returns to the checkpoint from before any sleep was injected.
    pub(super) fn undo_injection(&mut self) {
        self.injected_sleeps.clear();
        if let Some(before_injection) = self.before_injection.take() {
            (self.checkpoint, self.detector_state) = before_injection;
        }
    }

    /// Returns whether the next schedule should inject sleeps. That requires a focus, or a watched
    /// module that was seen to sleep.
    pub(super) fn is_injection_due(&mut self) -> bool {
        let is_useful = self.sleeps().next().is_some() || !self.focus.is_empty();
        is_useful && self.kernel.can_inject_sleeps() && self.trials.is_due(self.instructions)
    }

    /// Runs a schedule in which a task sleeps before the first untried instruction that it reaches.
    pub(super) fn try_sleep_injection(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
    ) -> Result<Option<Reproducer>, MachineStateError> {
        let before = self.instructions;
        if self.trials.untried.is_empty() {
            let focus = self.focus.iter().flat_map(Focus::addresses);
            let all = self.detectors.instructions.addresses();
            self.trials.begin_pass(self.seed, focus, all);
        }
        let turns = Schedule::Seeded(self.trials.seed);
        let (arrival, left) = self.send_tasks_to_sleep(machine, program, &turns)?;
        let mut found = match left {
            Some(left) => self.run(machine, program, turns.clone(), left, WatchMode::FreedOnly)?,
            None => {
                self.schedules += 1;
                None
            }
        };
        if found.is_none() && self.injected_sleeps.is_empty() {
            self.trials.untried.clear();
        } else if found.is_none() && arrival > 2 * CHECKPOINT_MARGIN {
            // The instruction took long to reach, so it runs rarely. Take a checkpoint shortly
            // before it, so that later trials and other schedules start there.
            self.undo_injection();
            found = self.run(
                machine,
                program,
                turns,
                arrival - CHECKPOINT_MARGIN,
                WatchMode::Allocations,
            )?;
            if found.is_none() {
                self.take_checkpoint(machine)?;
            }
        }
        self.trials.add_cost(self.instructions - before);
        Ok(found)
    }

    /// Injects sleeps, and takes a checkpoint after each sleep so that findings can be shrunk and
    /// replayed. Returns the number of instructions executed before the first sleep, and the number
    /// of instructions to run from the last checkpoint.
    fn send_tasks_to_sleep(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        turns: &Schedule,
    ) -> Result<(u64, Option<u64>), MachineStateError> {
        self.roll_back(machine, turns, WatchMode::FreedOnly)?;
        program.forget();
        let breakpoints: Vec<_> = self.trials.untried.iter().copied().collect();
        self.detectors
            .set_extra_breakpoints(machine.parts_mut().0, &breakpoints);
        let (changes, counts_any_free) =
            TRIAL_VARIANTS[self.trials.pass_index() % TRIAL_VARIANTS.len()];
        let mut trial = Trial {
            kernel: &self.kernel,
            stage: Stage::AwaitAccess,
            untried: &mut self.trials.untried,
            changes,
            counts_any_free,
            injected_sleeps: Vec::new(),
        };
        let mut arrival = None;
        let begin = machine.engine().ticks();
        let mut since = begin;
        let result = loop {
            let outcome = self
                .detectors
                .run_round(machine, &mut |detectors, engine, reason| {
                    trial.handle_stop(detectors, engine, reason);
                });
            let now = machine.engine().ticks();
            if outcome != RunOutcome::Paused || program.failure().is_some() {
                // Discard the result if a sleep was injected in this round. No checkpoint includes
                // that sleep, so it cannot be replayed.
                break Ok(trial.injected_sleeps.is_empty().then_some(now - since + 1));
            }
            if !trial.injected_sleeps.is_empty() {
                let checkpoint = match machine.checkpoint() {
                    Ok(checkpoint) => std::mem::replace(&mut self.checkpoint, checkpoint),
                    Err(error) => break Err(error),
                };
                let detector_state =
                    std::mem::replace(&mut self.detector_state, self.detectors.snapshot());
                self.before_injection
                    .get_or_insert((checkpoint, detector_state));
                self.injected_sleeps.append(&mut trial.injected_sleeps);
                arrival.get_or_insert(now - begin);
                since = now;
            }
            match trial.stage {
                Stage::Done => break Ok(Some(WAKE_UP_BUDGET)),
                Stage::AwaitAccess if now - since < ACCESS_BUDGET && !trial.untried.is_empty() => {}
                Stage::AwaitAccess => break Ok(None),
                _ if now - since > WRITE_BUDGET => break Ok(None),
                _ => {}
            }
        };
        self.instructions += machine.engine().ticks() - begin;
        self.detectors
            .set_extra_breakpoints(machine.parts_mut().0, &[]);
        Ok((arrival.unwrap_or(0), result?))
    }
}

/// Milliseconds that the first task sleeps: several RCU grace periods.
const SLEEP_MS: u32 = 100;
/// The values of `Trial::changes` and `Trial::counts_any_free` that successive passes cycle
/// through.
const TRIAL_VARIANTS: [(u32, bool); 4] = [(1, false), (1, true), (2, false), (2, true)];
/// Instruction budgets for the stages of a trial: reaching the access, changing the memory, and
/// using the stale state.
const ACCESS_BUDGET: u64 = 40_000_000;
const WRITE_BUDGET: u64 = 2_000_000;
const WAKE_UP_BUDGET: u64 = 600_000;
/// How many instructions before rarely executed code a new checkpoint is taken. This is longer than
/// one scheduling round.
const CHECKPOINT_MARGIN: u64 = 300_000;
