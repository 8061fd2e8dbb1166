//! Schedules in which two accesses to the same memory meet.

use machine::{Machine, MachineStateError, Turns};

use super::{Found, Plan, Program, Search};
use crate::access_pairs::PairTest;
use crate::detectors::WatchMode;

impl Search {
    /// Runs once to record the accesses by modules, and plans which pairs to test.
    pub(super) fn record_accesses(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
    ) -> Result<Option<Found>, MachineStateError> {
        machine.parts_mut().0.note_switches(true);
        let turns = Turns::Seeded(self.seed);
        let found = self.run(
            machine,
            program,
            turns,
            RECORDED_INSTRUCTIONS,
            WatchMode::AtAccesses,
        )?;
        let engine = machine.parts_mut().0;
        let switches = engine.take_switches();
        engine.note_switches(false);
        let began = self.began;
        let accesses = self.detectors.take_accesses();
        self.trials.add_accesses(&accesses);
        let meetings = self.tried.plan(&accesses, &switches, began);
        let backoff = match meetings.is_empty() {
            true => (2 * self.backoff.1 + 1).min(BACKOFF_MAX),
            false => 0,
        };
        self.backoff = (backoff, backoff);
        self.plans
            .extend(meetings.into_iter().rev().map(Plan::TestPair));
        Ok(found)
    }

    /// Tests a pair of accesses, which fail to conflict if they are ordered.
    pub(super) fn test_pair(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        meeting: PairTest,
    ) -> Result<Option<Found>, MachineStateError> {
        let watch_mode = WatchMode::At(meeting.start, meeting.length);
        let (mut places, instructions) = (meeting.places, meeting.instructions);
        // Lets one vCPU make its access, then the other its own and related ones, and then the
        // first continue with its old value.
        let mut late = places.clone();
        if let Some((_, ticks)) = late.last_mut() {
            *ticks += 1;
        }
        let (other, ticks) = meeting.then;
        late.push((other, ticks + 1 + MORE[meeting.tries as usize % MORE.len()]));
        let found = self.run(
            machine,
            program,
            Turns::Until(late),
            instructions + AFTER,
            WatchMode::Nowhere,
        )?;
        if found.is_some() || !self.has_data_races {
            return Ok(found);
        }
        let turns = Turns::Until(places.clone());
        let mut found = self.run(machine, program, turns, instructions, watch_mode)?;
        // At the end of its time slice, the other vCPU may have undone its change.
        let closest_preemption = self
            .detectors
            .closest_preemption()
            .filter(|_| found.as_ref().is_none_or(Found::is_data_race));
        if let Some(closest_preemption) = closest_preemption {
            places.push(closest_preemption);
            let nearer = self.run(
                machine,
                program,
                Turns::Until(places),
                instructions,
                watch_mode,
            )?;
            found = nearer.or(found);
        }
        if found.as_ref().is_some_and(Found::is_data_race) {
            self.tried.close(meeting.pair);
        }
        Ok(found)
    }
}

/// Number of instructions that belong to an access: an object that is removed from a list is freed
/// soon after.
const MORE: [u64; 6] = [0, 100, 300, 1_000, 3_000, 10_000];
/// Number of instructions within which the use of an outdated value has consequences.
pub(super) const AFTER: u64 = 200_000;
/// Maximum number of checkpoints between recordings of accesses.
const BACKOFF_MAX: u32 = 15;
/// Number of instructions for which accesses are recorded.
pub(super) const RECORDED_INSTRUCTIONS: u64 = 400_000;
