//! Schedules that interleave two conflicting memory accesses.

use machine::Machine;
use machine::engines::Schedule;
use machine::snapshot::MachineStateError;

use super::{Plan, Program, Reproducer, Search};
use crate::access_pairs::PairTest;
use crate::detectors::WatchMode;

impl Search {
    /// Runs once to record the accesses by modules, and plans which pairs to test.
    pub(super) fn record_accesses(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
    ) -> Result<Option<Reproducer>, MachineStateError> {
        machine.parts_mut().0.note_switches(true);
        let turns = Schedule::Seeded(self.seed);
        let found = self.run(
            machine,
            program,
            turns,
            RECORDED_INSTRUCTIONS,
            WatchMode::RecordAccesses,
        )?;
        let engine = machine.parts_mut().0;
        let switches = engine.take_switches();
        engine.note_switches(false);
        let start_ticks = self.start_ticks;
        let accesses = self.detectors.take_accesses();
        self.trials.add_accesses(&accesses);
        let pair_tests = self.pair_planner.plan(&accesses, &switches, start_ticks);
        // Recording is slow, so back off exponentially while it yields no pairs to test.
        let backoff = match pair_tests.is_empty() {
            true => (2 * self.backoff.1 + 1).min(BACKOFF_MAX),
            false => 0,
        };
        self.backoff = (backoff, backoff);
        self.plans
            .extend(pair_tests.into_iter().rev().map(Plan::TestPair));
        Ok(found)
    }

    /// Runs a schedule that preempts the first vCPU just after its access. If data race detection
    /// is enabled, also runs schedules that preempt that vCPU just before its access.
    pub(super) fn test_pair(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        pair_test: PairTest,
    ) -> Result<Option<Reproducer>, MachineStateError> {
        let watch_mode = WatchMode::DataRace(pair_test.start, pair_test.length);
        let (mut preemption_points, instructions) =
            (pair_test.preemption_points, pair_test.instructions);
        // Preempt the first vCPU after its access, run the second past the conflicting access, then
        // resume the first with its stale value.
        let mut late = preemption_points.clone();
        if let Some((_, ticks)) = late.last_mut() {
            *ticks += 1;
        }
        let (other, ticks) = pair_test.second_preemption;
        late.push((
            other,
            ticks + 1 + OVERRUN_INSTRUCTIONS[pair_test.tries as usize % OVERRUN_INSTRUCTIONS.len()],
        ));
        let found = self.run(
            machine,
            program,
            Schedule::Until(late),
            instructions + FOLLOW_UP_INSTRUCTIONS,
            WatchMode::FreedOnly,
        )?;
        if found.is_some() || !self.detects_data_races {
            return Ok(found);
        }
        let turns = Schedule::Until(preemption_points.clone());
        let mut found = self.run(machine, program, turns, instructions, watch_mode)?;
        // The second vCPU may have undone its change by the end of its time slice, so run again and
        // preempt it right after its access.
        let closest_preemption = self
            .detectors
            .closest_preemption()
            .filter(|_| found.as_ref().is_none_or(Reproducer::is_data_race));
        if let Some(closest_preemption) = closest_preemption {
            preemption_points.push(closest_preemption);
            let nearer = self.run(
                machine,
                program,
                Schedule::Until(preemption_points),
                instructions,
                watch_mode,
            )?;
            found = nearer.or(found);
        }
        if found.as_ref().is_some_and(Reproducer::is_data_race) {
            self.pair_planner.mark_found(pair_test.pair);
        }
        Ok(found)
    }
}

/// The number of instructions that the second vCPU runs past its access, indexed by attempt. The
/// extra instructions can be needed to trigger a fault: for example, an object is usually freed
/// shortly after it is unlinked.
const OVERRUN_INSTRUCTIONS: [u64; 6] = [0, 100, 300, 1_000, 3_000, 10_000];
/// Instructions to run after the last preemption, so that a stale value can cause a fault.
pub(super) const FOLLOW_UP_INSTRUCTIONS: u64 = 200_000;
/// Maximum number of checkpoints between recordings of accesses.
const BACKOFF_MAX: u32 = 15;
/// Number of instructions for which accesses are recorded.
pub(super) const RECORDED_INSTRUCTIONS: u64 = 400_000;
