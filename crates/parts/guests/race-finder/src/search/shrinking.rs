//! Finds the switches between vCPUs that are necessary for a finding.

use machine::Machine;
use machine::engines::{Schedule, Switch};
use machine::snapshot::MachineStateError;

use super::{MinimalReproducer, Program, Reproducer, Search};
use crate::shrink::shrink;

impl Search {
    /// Removes unnecessary vCPU switches from a finding's schedule. Returns `None` if the fault
    /// does not reproduce. Call this before running the next schedule.
    ///
    /// # Errors
    ///
    /// Fails if the VM cannot be rolled back.
    pub fn shrink(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        found: &Reproducer,
    ) -> Result<Option<MinimalReproducer>, MachineStateError> {
        let key = found.finding.key(&self.kernel);
        let switches = self.record_switches(machine, program, found)?;
        let forced = switches.iter().filter(|switch| switch.is_forced);
        let preemption_points: Vec<_> = forced
            .map(|switch| (switch.processor, switch.ticks))
            .collect();
        let limit = 4 * found.instructions + INSTRUCTION_LIMIT_MIN;
        let watch_mode = found.watch_mode();
        let mut failed = None;
        let mut latest = None;
        let mut reproduces = |preemption_points: Vec<(u8, u64)>| match self.run(
            machine,
            program,
            Schedule::Until(preemption_points),
            limit,
            watch_mode,
        ) {
            Ok(Some(again)) if again.finding.key(&self.kernel) == key => {
                latest = Some(again);
                true
            }
            Ok(_) => false,
            Err(error) => {
                failed.get_or_insert(error);
                false
            }
        };
        // Binary search for the shortest prefix of the preemptions that reproduces the fault.
        let mut end = preemption_points.len();
        if reproduces(preemption_points.clone()) {
            let mut before = 0;
            while before < end {
                let middle = usize::midpoint(before, end);
                match reproduces(preemption_points[..middle].to_vec()) {
                    true => end = middle,
                    false => before = middle + 1,
                }
            }
        }
        // Try to remove only the last few switches. The earlier switches are needed to bring the
        // vCPUs to the racing code.
        let begin = end.saturating_sub(SWITCHES_TESTED);
        let with = |subset: &[(u8, u64)]| [&preemption_points[..begin], subset].concat();
        let mut remaining = preemption_points[begin..end].to_vec();
        if reproduces(with(&remaining)) {
            remaining = shrink(remaining, SHRINK_RUNS_MAX, |subset| {
                reproduces(with(subset))
            });
            reproduces(with(&remaining));
        }
        // Control run: a fault that also occurs with even time slices may not be a race.
        let usual = self.run(machine, program, Schedule::Even, limit, watch_mode)?;
        let is_usual = self.injected_sleeps.is_empty()
            && usual.is_some_and(|again| again.finding.key(&self.kernel) == key);
        if let Some(error) = failed {
            return Err(error);
        }
        let Some(mut found) = latest else {
            return Ok(None);
        };
        self.set_origin_to_causing_write(machine, program, &mut found)?;
        let switches = self.record_switches(machine, program, &found)?;
        found.turns = end_schedule_now(machine, found.turns);
        let mut switches = pair_with_next_switch(&switches);
        switches.retain(|(switch, _)| remaining.contains(&(switch.processor, switch.ticks)));
        Ok(Some(MinimalReproducer {
            found,
            switches,
            is_usual,
        }))
    }

    /// Replays a finding, and returns all vCPU switches that occur before its fault.
    fn record_switches(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        found: &Reproducer,
    ) -> Result<Vec<Switch>, MachineStateError> {
        machine.parts_mut().0.note_switches(true);
        let (turns, instructions) = (found.turns.clone(), found.instructions);
        self.run(machine, program, turns, instructions, found.watch_mode())?;
        let engine = machine.parts_mut().0;
        let switches = engine.take_switches();
        engine.note_switches(false);
        Ok(switches)
    }
}

/// Ends the current round as soon as each vCPU has had its time slice.
fn end_schedule_now(machine: &mut Machine, turns: Schedule) -> Schedule {
    let Schedule::Until(mut preemption_points) = turns else {
        return turns;
    };
    let processors = machine.parts_mut().0.all_processors();
    for (number, cpu) in (0..).zip(processors) {
        preemption_points.extend([(number, cpu.ticks()), (number, cpu.ticks() + 1)]);
    }
    Schedule::Until(preemption_points)
}

/// Pairs each preemption with the next switch away from a different vCPU.
fn pair_with_next_switch(switches: &[Switch]) -> Vec<(Switch, Option<Switch>)> {
    let all = switches.iter().enumerate();
    let forced = all.filter(|(_, switch)| switch.is_forced);
    let next = |at: usize, one: &Switch| {
        let mut later = switches[at + 1..].iter();
        later
            .find(|other| other.processor != one.processor)
            .copied()
    };
    forced
        .map(|(at, switch)| (*switch, next(at, switch)))
        .collect()
}

/// Maximum number of runs per finding.
const SHRINK_RUNS_MAX: usize = 200;
/// Number of switches at the end of a schedule that are tested.
const SWITCHES_TESTED: usize = 4;
/// Lower bound on the instruction limit of a run. A fault that occurred early may take longer under
/// a different schedule.
const INSTRUCTION_LIMIT_MIN: u64 = 2_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_vcpu_switch_is_paired_with_the_following_switch() {
        let switch = |processor, ticks, is_forced| Switch {
            processor,
            ticks,
            rip: 0,
            is_forced,
        };
        let all = [
            switch(0, 5, true),
            switch(1, 9, false),
            switch(0, 7, false),
            switch(1, 12, true),
        ];
        assert_eq!(
            pair_with_next_switch(&all),
            [(all[0], Some(all[1])), (all[3], None)]
        );
    }
}
