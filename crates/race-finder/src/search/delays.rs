//! Turns the switches of a finding into positions at which a delay has the same effect.

use machine::x86_dbt::debug::StopReason;
use machine::{Machine, MachineStateError, Turns};

use super::accesses::AFTER;
use super::{Delay, Found, Program, Search, Shrunk};
use crate::detectors::{Ran, WatchMode};

impl Search {
    /// Returns where tasks must be late for a finding: its [holds](Self::holds), its switches in
    /// kernel code, and a sleep in the failing call. Must be called before the next schedule.
    ///
    /// Each switch is moved to the last instruction at which the fault still occurs. The start of
    /// that instruction's statement is then usually inside the window too, whereas an earlier
    /// statement may be the one that opens the window.
    ///
    /// # Errors
    ///
    /// If the machine cannot be reset.
    pub fn delays(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        shrunk: &Shrunk,
    ) -> Result<Vec<Delay>, MachineStateError> {
        let mut delays = self.holds.clone();
        let Turns::Until(places) = &shrunk.found.turns else {
            return Ok(delays);
        };
        // The last two preemption points of each vCPU only end the run.
        let ending = 2 * machine.parts_mut().0.all_processors().len();
        let places = &places[..places.len().saturating_sub(ending)];
        for (switch, _) in &shrunk.switches {
            let place = (switch.processor, switch.ticks);
            if let Some(at) = places.iter().position(|other| *other == place) {
                let latest = self.postpone(machine, program, shrunk, places, at)?;
                delays.extend(self.delay_at(machine, latest, at)?);
            }
        }
        if self.holds.is_empty() {
            delays.extend(self.last_sleep(machine, &shrunk.found)?);
        }
        Ok(delays)
    }

    /// Returns where the failing call of a module has slept last. The other side needs no switch to
    /// get into such a window.
    fn last_sleep(
        &mut self,
        machine: &mut Machine,
        found: &Found,
    ) -> Result<Option<Delay>, MachineStateError> {
        self.roll_back(machine, &found.turns, WatchMode::Nowhere)?;
        let (kernel, victim) = (&self.kernel, &found.finding);
        // Unlike `schedule`, this is also called when a task yields to the one that it waits for.
        let scheduler = kernel.symbols.address("__schedule");
        let engine = machine.parts_mut().0;
        self.detectors.stop_also_at(engine, scheduler.as_slice());
        let end = engine.ticks() + found.instructions;
        let (mut ran, mut last) = (Ran::Paused, None);
        while ran == Ran::Paused && machine.engine().ticks() < end {
            ran = self.detectors.run_round(machine, &mut |_, engine, reason| {
                let number = engine.stopped_processor();
                let sleeps = scheduler.map(StopReason::Address) == Some(reason);
                let cpu = engine.all_processors().nth(number);
                if let Some(cpu) = cpu.filter(|_| sleeps && number == victim.processor) {
                    let delay = Delay::new(kernel, (number, cpu), &cpu.registers(), None);
                    let mut frames = delay.stack.iter();
                    if frames
                        .any(|at| kernel.is_in_watched_module(*at) && victim.stack.contains(at))
                    {
                        last = Some(delay);
                    }
                }
            });
        }
        self.detectors.stop_also_at(machine.parts_mut().0, &[]);
        Ok(last)
    }

    /// Returns `places` with the one at index `at` as late as possible.
    fn postpone(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        Shrunk { found, .. }: &Shrunk,
        places: &[(u8, u64)],
        at: usize,
    ) -> Result<Vec<(u8, u64)>, MachineStateError> {
        let key = found.finding.key(&self.kernel);
        let later = |distance: u64| {
            let mut places = places.to_vec();
            places[at].1 += distance;
            places
        };
        let (processor, ticks) = places[at];
        let next = places[at + 1..].iter().find(|next| next.0 == processor);
        let room = next.map_or(POSTPONE_MAX, |next| next.1.saturating_sub(ticks));
        let (mut good, mut bad) = (0, room.min(POSTPONE_MAX));
        while good + 1 < bad {
            // Small steps first, to stay in the same iteration of the program's loop.
            let distance = (2 * good + 1).min(u64::midpoint(good, bad));
            let (turns, limit) = (Turns::Until(later(distance)), found.instructions + AFTER);
            let again = self.run(machine, program, turns, limit, found.watch_mode())?;
            match again.is_some_and(|again| again.finding.key(&self.kernel) == key) {
                true => good = distance,
                false => bad = distance,
            }
        }
        Ok(later(good))
    }

    /// Runs to the preemption point at index `at`. Returns `None` if that is not in the kernel.
    fn delay_at(
        &mut self,
        machine: &mut Machine,
        places: Vec<(u8, u64)>,
        at: usize,
    ) -> Result<Option<Delay>, MachineStateError> {
        let (processor, ticks) = (usize::from(places[at].0), places[at].1);
        self.roll_back(machine, &Turns::Until(places), WatchMode::Nowhere)?;
        let end = machine.engine().ticks() + LONGEST;
        while machine.engine().ticks() < end {
            let ran = self.detectors.run_round(machine, &mut |_, _, _| {});
            let cpu = machine.parts_mut().0.all_processors().nth(processor);
            if let Some(cpu) = cpu.filter(|cpu| cpu.ticks() >= ticks) {
                let delay = || Delay::new(&self.kernel, (processor, cpu), &cpu.registers(), None);
                return Ok((cpu.state().cpl == 0).then(delay));
            }
            if ran != Ran::Paused {
                break;
            }
        }
        Ok(None)
    }
}

/// Maximum number of instructions by which a switch is moved.
const POSTPONE_MAX: u64 = 1 << 14;
/// More instructions than any schedule has.
const LONGEST: u64 = 50_000_000;
