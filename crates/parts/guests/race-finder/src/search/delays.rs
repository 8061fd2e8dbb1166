//! Converts the vCPU switches that trigger a fault into code locations where a delay has the same
//! effect.

use machine::Machine;
use machine::engines::Schedule;
use machine::snapshot::MachineStateError;
use machine::x86_dbt::debug::StopReason;

use super::accesses::FOLLOW_UP_INSTRUCTIONS;
use super::{Delay, MinimalReproducer, Program, Reproducer, Search};
use crate::detectors::{RunOutcome, WatchMode};

impl Search {
    /// Returns the locations at which tasks must be delayed to reproduce a finding. These are the
    /// [injected sleeps](Self::injected_sleeps), the vCPU switches in kernel code, and the place
    /// where the faulting call last slept. Call this before running the next schedule.
    ///
    /// Each switch is moved to the last instruction at which the fault still occurs. A delay before
    /// that instruction's source statement then usually falls inside the race window. A delay
    /// before an earlier statement might come before the window opens.
    ///
    /// # Errors
    ///
    /// Fails if the VM cannot be rolled back.
    pub fn delays(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        shrunk: &MinimalReproducer,
    ) -> Result<Vec<Delay>, MachineStateError> {
        let mut delays = self.injected_sleeps.clone();
        let Schedule::Until(preemption_points) = &shrunk.found.turns else {
            return Ok(delays);
        };
        // Ignore the last two preemption points of each vCPU, which serve only to end the run.
        let ending = 2 * machine.parts_mut().0.all_processors().len();
        let preemption_points =
            &preemption_points[..preemption_points.len().saturating_sub(ending)];
        for (switch, _) in &shrunk.switches {
            let point = (switch.processor, switch.ticks);
            if let Some(at) = preemption_points.iter().position(|other| *other == point) {
                let latest =
                    self.postpone_preemption(machine, program, shrunk, preemption_points, at)?;
                delays.extend(self.delay_at(machine, latest, at)?);
            }
        }
        if self.injected_sleeps.is_empty() {
            delays.extend(self.last_sleep(machine, &shrunk.found)?);
        }
        Ok(delays)
    }

    /// Returns the location at which the faulting call last slept. A sleep opens a race window even
    /// if the task is never preempted.
    fn last_sleep(
        &mut self,
        machine: &mut Machine,
        found: &Reproducer,
    ) -> Result<Option<Delay>, MachineStateError> {
        self.roll_back(machine, &found.turns, WatchMode::FreedOnly)?;
        let (kernel, victim) = (&self.kernel, &found.finding);
        // Set the breakpoint on `__schedule`. Unlike `schedule`, it is also called when a task
        // yields to the task that it is waiting for.
        let scheduler = kernel.symbols.address("__schedule");
        let engine = machine.parts_mut().0;
        self.detectors
            .set_extra_breakpoints(engine, scheduler.as_slice());
        let end = engine.ticks() + found.instructions;
        let (mut outcome, mut last) = (RunOutcome::Paused, None);
        while outcome == RunOutcome::Paused && machine.engine().ticks() < end {
            outcome = self.detectors.run_round(machine, &mut |_, engine, reason| {
                let vcpu = engine.stopped_processor();
                let sleeps = scheduler.map(StopReason::Address) == Some(reason);
                let cpu = engine.all_processors().nth(vcpu);
                if let Some(cpu) = cpu.filter(|_| sleeps && vcpu == victim.processor) {
                    let delay = Delay::new(kernel, (vcpu, cpu), &cpu.registers(), None);
                    let mut frames = delay.stack.iter();
                    if frames
                        .any(|at| kernel.is_in_watched_module(*at) && victim.stack.contains(at))
                    {
                        last = Some(delay);
                    }
                }
            });
        }
        self.detectors
            .set_extra_breakpoints(machine.parts_mut().0, &[]);
        Ok(last)
    }

    /// Returns a copy of `preemption_points` in which the point at index `at` is moved to the
    /// latest position that still reproduces the fault.
    fn postpone_preemption(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        MinimalReproducer { found, .. }: &MinimalReproducer,
        preemption_points: &[(u8, u64)],
        at: usize,
    ) -> Result<Vec<(u8, u64)>, MachineStateError> {
        let key = found.finding.key(&self.kernel);
        let later = |distance: u64| {
            let mut preemption_points = preemption_points.to_vec();
            preemption_points[at].1 += distance;
            preemption_points
        };
        let (processor, ticks) = preemption_points[at];
        let next = preemption_points[at + 1..]
            .iter()
            .find(|next| next.0 == processor);
        let distance_max = next.map_or(POSTPONE_MAX, |next| next.1.saturating_sub(ticks));
        let (mut good, mut bad) = (0, distance_max.min(POSTPONE_MAX));
        while good + 1 < bad {
            // Try small distances first, to stay in the same iteration of the program's loop.
            let distance = (2 * good + 1).min(u64::midpoint(good, bad));
            let (turns, limit) = (
                Schedule::Until(later(distance)),
                found.instructions + FOLLOW_UP_INSTRUCTIONS,
            );
            let again = self.run(machine, program, turns, limit, found.watch_mode())?;
            match again.is_some_and(|again| again.finding.key(&self.kernel) == key) {
                true => good = distance,
                false => bad = distance,
            }
        }
        Ok(later(good))
    }

    /// Runs to the preemption point at index `at`, and returns its location. Returns `None` if the
    /// vCPU is not in kernel mode there.
    fn delay_at(
        &mut self,
        machine: &mut Machine,
        preemption_points: Vec<(u8, u64)>,
        at: usize,
    ) -> Result<Option<Delay>, MachineStateError> {
        let (processor, ticks) = (
            usize::from(preemption_points[at].0),
            preemption_points[at].1,
        );
        self.roll_back(
            machine,
            &Schedule::Until(preemption_points),
            WatchMode::FreedOnly,
        )?;
        let end = machine.engine().ticks() + SCHEDULE_LENGTH_MAX;
        while machine.engine().ticks() < end {
            let outcome = self.detectors.run_round(machine, &mut |_, _, _| {});
            let cpu = machine.parts_mut().0.all_processors().nth(processor);
            if let Some(cpu) = cpu.filter(|cpu| cpu.ticks() >= ticks) {
                let delay = || Delay::new(&self.kernel, (processor, cpu), &cpu.registers(), None);
                return Ok((cpu.state().cpl == 0).then(delay));
            }
            if outcome != RunOutcome::Paused {
                break;
            }
        }
        Ok(None)
    }
}

/// Maximum number of instructions by which a switch is moved.
const POSTPONE_MAX: u64 = 1 << 14;
/// An upper bound on a schedule's length, in instructions.
const SCHEDULE_LENGTH_MAX: u64 = 50_000_000;
