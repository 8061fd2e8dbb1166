//! Plans which pairs of accesses to the same memory to test for data races, based on a recorded
//! run.
//!
//! One run records the memory accesses that modules make, and when they make them. Two accesses
//! conflict if different vCPUs touch the same bytes and at least one vCPU writes. A later run
//! preempts the first vCPU right before its access. If the second vCPU still reaches its own
//! access, nothing orders the two accesses.

use std::collections::HashMap;

use machine::engines::Switch;

/// A recorded access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) processor: usize,
    /// Address of the instruction.
    pub(crate) rip: u64,
    pub(crate) start: u64,
    pub(crate) length: u64,
    pub(crate) writes: bool,
    /// The instruction count of each vCPU before the access.
    pub(crate) ticks: [u64; VCPUS_MAX],
}

/// A schedule that tests whether two conflicting accesses can race.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PairTest {
    /// The addresses of the delayed instruction and of the conflicting one.
    pub(crate) pair: (u64, u64),
    /// Start address of the memory that both instructions access.
    pub(crate) start: u64,
    pub(crate) length: u64,
    /// The preemption points (vCPU, instruction count) that reproduce the run up to the first
    /// access.
    pub(crate) preemption_points: Vec<(u8, u64)>,
    /// The second vCPU and its instruction count at the conflicting access.
    pub(crate) second_preemption: (u8, u64),
    /// Number of earlier tests of this pair.
    pub(crate) tries: u32,
    /// Number of instructions after which both accesses should have happened.
    pub(crate) instructions: u64,
}

/// Selects the instruction pairs to test, and counts how often each pair has been tested.
#[derive(Debug, Default)]
pub(crate) struct PairPlanner(HashMap<(u64, u64), u32>);

impl PairPlanner {
    /// Returns the pairs of a run that are worth testing.
    ///
    /// `start_ticks` is the instruction count at the start of the run.
    pub(crate) fn plan(
        &mut self,
        accesses: &[Access],
        switches: &[Switch],
        start_ticks: u64,
    ) -> Vec<PairTest> {
        let mut nearest: HashMap<(u64, u64), (u64, &Access, &Access)> = HashMap::new();
        // The latest accesses to each word.
        let mut latest: HashMap<u64, Vec<&Access>> = HashMap::new();
        for access in accesses {
            let word_accesses = latest.entry(access.start / WORD_SIZE).or_default();
            for before in word_accesses
                .iter()
                .filter(|before| before.conflicts(access))
            {
                let pair = (before.rip, access.rip);
                // The second vCPU must run this far while the first is preempted. For each pair of
                // instructions, keep the closest occurrence.
                let distance = access.ticks[access.processor] - before.ticks[access.processor];
                if distance < PAIR_DISTANCE_MAX && self.needs_test(pair) {
                    let closest = nearest.entry(pair).or_insert((distance, before, access));
                    if distance < closest.0 {
                        *closest = (distance, before, access);
                    }
                }
            }
            word_accesses
                .retain(|before| (before.processor, before.rip) != (access.processor, access.rip));
            if word_accesses.len() == ACCESSES_PER_WORD {
                word_accesses.remove(0);
            }
            word_accesses.push(access);
        }
        let mut all: Vec<_> = nearest.into_iter().collect();
        // Pairs with the fewest tests come first.
        all.sort_by_key(|(pair, (distance, ..))| (self.0.get(pair).copied(), *distance, *pair));
        // The sort key is unique, so the result does not depend on the hash map's order.
        all.truncate(PAIRS_PER_RUN);
        let pair_test = |(pair, (distance, first, second)): (_, (u64, &Access, &Access))| {
            let tries = self.0.entry(pair).or_default();
            *tries += 1;
            PairTest {
                pair,
                start: first.start,
                length: first.length,
                preemption_points: first.preemptions_up_to(switches),
                second_preemption: second.preemption_point(),
                tries: *tries - 1,
                instructions: first.ticks.iter().sum::<u64>() + distance + EXTRA_INSTRUCTIONS
                    - start_ticks,
            }
        };
        all.into_iter().map(pair_test).collect()
    }

    fn needs_test(&self, pair: (u64, u64)) -> bool {
        self.0
            .get(&pair)
            .is_none_or(|tries| *tries < TESTS_PER_PAIR)
    }

    /// Excludes a pair from further tests, in both orders, because its race was found.
    pub(crate) fn mark_found(&mut self, (one, other): (u64, u64)) {
        for pair in [(one, other), (other, one)] {
            self.0.insert(pair, TESTS_PER_PAIR);
        }
    }
}

impl Access {
    fn conflicts(&self, other: &Self) -> bool {
        self.processor != other.processor && (self.writes || other.writes) && self.overlaps(other)
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.start < other.start.saturating_add(other.length)
            && other.start < self.start.saturating_add(self.length)
    }

    /// Returns the preemption points that reproduce the run and preempt this access's vCPU here.
    pub(crate) fn preemptions_up_to(&self, switches: &[Switch]) -> Vec<(u8, u64)> {
        let forced = switches.iter().filter(|switch| switch.is_forced);
        let before = forced.filter(|switch| {
            let ticks = self.ticks.get(usize::from(switch.processor));
            ticks.is_some_and(|ticks| switch.ticks <= *ticks)
        });
        let preemption_points = before.map(|switch| (switch.processor, switch.ticks));
        preemption_points.chain([self.preemption_point()]).collect()
    }

    /// Returns the vCPU's index and its instruction count at this access.
    fn preemption_point(&self) -> (u8, u64) {
        let number = u8::try_from(self.processor).unwrap_or(u8::MAX);
        (number, self.ticks[self.processor])
    }
}

/// Maximum number of vCPUs of a machine.
pub(crate) const VCPUS_MAX: usize = 8;
/// The word size in bytes. Two accesses are checked for a conflict if they start in the same word.
pub(crate) const WORD_SIZE: u64 = 8;
/// Number of accesses kept per word.
const ACCESSES_PER_WORD: usize = 8;
/// Maximum number of instructions that the second vCPU may need to reach its access while the first
/// vCPU is preempted.
const PAIR_DISTANCE_MAX: u64 = 60_000;
/// Extra instructions that a pair test may run.
const EXTRA_INSTRUCTIONS: u64 = 20_000;
/// Maximum number of pairs tested per checkpoint.
const PAIRS_PER_RUN: usize = 12;
/// Maximum number of tests per pair. Most pairs are ordered by a lock and can never race.
const TESTS_PER_PAIR: u32 = 6;

#[cfg(test)]
mod tests {
    use super::*;

    fn access(processor: usize, rip: u64, start: u64, writes: bool, ticks: [u64; 2]) -> Access {
        let mut all = [0; VCPUS_MAX];
        all[..2].copy_from_slice(&ticks);
        Access {
            processor,
            rip,
            start,
            length: 4,
            writes,
            ticks: all,
        }
    }

    #[test]
    fn schedule_plan_first_delays_the_writer_of_a_conflicting_access() {
        let accesses = [
            access(0, 0x10, 0x1000, true, [50, 70]),
            access(0, 0x14, 0x2000, false, [51, 70]),
            access(1, 0x20, 0x1000, false, [60, 90]),
            access(1, 0x24, 0x2000, false, [60, 91]),
        ];
        let switch = |processor, ticks, is_forced| Switch {
            processor,
            ticks,
            rip: 0,
            is_forced,
        };
        let switches = [
            switch(0, 40, true),
            switch(1, 70, true),
            switch(0, 60, true),
            switch(1, 80, false),
        ];
        let mut pair_planner = PairPlanner::default();
        let plan = pair_planner.plan(&accesses, &switches, 100);
        assert_eq!(plan.len(), 1, "two reads are none: {plan:?}");
        assert_eq!((plan[0].pair, plan[0].start), ((0x10, 0x20), 0x1000));
        assert_eq!(plan[0].preemption_points, [(0, 40), (1, 70), (0, 50)]);
        assert_eq!((plan[0].second_preemption, plan[0].tries), ((1, 90), 0));
        pair_planner.mark_found((0x20, 0x10));
        assert!(pair_planner.plan(&accesses, &switches, 100).is_empty());
    }
}
