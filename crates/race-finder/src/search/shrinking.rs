//! Finds the switches between vCPUs that are necessary for a finding.

use machine::{Machine, MachineStateError, Switch, Turns};

use super::{Found, Program, Search, Shrunk};
use crate::shrink::shrink;

impl Search {
    /// Removes unnecessary switches from a finding's schedule; `None` if the fault does not occur
    /// again. Must be called before the next schedule.
    ///
    /// # Errors
    ///
    /// If the machine cannot be reset.
    pub fn shrink(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        found: &Found,
    ) -> Result<Option<Shrunk>, MachineStateError> {
        let key = found.finding.key(&self.kernel);
        let switches = self.switches(machine, program, found)?;
        let forced = switches.iter().filter(|switch| switch.is_forced);
        let places: Vec<_> = forced
            .map(|switch| (switch.processor, switch.ticks))
            .collect();
        let limit = 4 * found.instructions + LEAST;
        let watch_mode = found.watch_mode();
        let mut failed = None;
        let mut latest = None;
        let mut shows = |places: Vec<(u8, u64)>| match self.run(
            machine,
            program,
            Turns::Until(places),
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
        // After the last necessary switch, the fault occurs without further ones.
        let mut end = places.len();
        if shows(places.clone()) {
            let mut before = 0;
            while before < end {
                let middle = usize::midpoint(before, end);
                match shows(places[..middle].to_vec()) {
                    true => end = middle,
                    false => before = middle + 1,
                }
            }
        }
        // Earlier switches have brought the vCPUs to their positions, so only the last few are
        // tested.
        let begin = end.saturating_sub(LAST);
        let with = |some: &[(u8, u64)]| [&places[..begin], some].concat();
        let mut left = places[begin..end].to_vec();
        if shows(with(&left)) {
            left = shrink(left, TRIES, |some| shows(with(some)));
            shows(with(&left));
        }
        let usual = self.run(machine, program, Turns::Even, limit, watch_mode)?;
        let is_usual = self.holds.is_empty()
            && usual.is_some_and(|again| again.finding.key(&self.kernel) == key);
        if let Some(error) = failed {
            return Err(error);
        }
        let Some(mut found) = latest else {
            return Ok(None);
        };
        self.add_cause(machine, program, &mut found)?;
        let switches = self.switches(machine, program, &found)?;
        found.turns = ending_here(machine, found.turns);
        let mut switches = with_next(&switches);
        switches.retain(|(switch, _)| left.contains(&(switch.processor, switch.ticks)));
        Ok(Some(Shrunk {
            found,
            switches,
            is_usual,
        }))
    }

    /// Returns all switches up to a finding.
    fn switches(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        found: &Found,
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
fn ending_here(machine: &mut Machine, turns: Turns) -> Turns {
    let Turns::Until(mut places) = turns else {
        return turns;
    };
    let processors = machine.parts_mut().0.all_processors();
    for (number, cpu) in (0..).zip(processors) {
        places.extend([(number, cpu.ticks()), (number, cpu.ticks() + 1)]);
    }
    Turns::Until(places)
}

/// The preempting switches, each with the next switch of another vCPU.
fn with_next(switches: &[Switch]) -> Vec<(Switch, Option<Switch>)> {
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
const TRIES: usize = 200;
/// Number of switches at the end of a schedule that are tested.
const LAST: usize = 4;
/// Minimum limit of instructions: a fault that occurred early may take longer with another
/// schedule.
const LEAST: u64 = 2_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_switch_is_paired_with_next() {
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
        assert_eq!(with_next(&all), [(all[0], Some(all[1])), (all[3], None)]);
    }
}
