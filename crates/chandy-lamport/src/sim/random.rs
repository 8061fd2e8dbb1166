//! Random runs.

use super::check::Violation;
use super::world::{Setup, Step, World};

/// Pseudo-random numbers (Steele, Lea and Flood 2014, `SplitMix64`).
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next random number.
    pub(crate) fn next_u64(&mut self) -> u64 {
        seeded_rng::splitmix64(&mut self.0)
    }

    /// Returns a random number below `end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: usize) -> usize {
        let end = u64::try_from(end).unwrap_or(u64::MAX).max(1);
        usize::try_from(self.next_u64() % end).unwrap_or(0)
    }
}

/// The probability of each kind of step. The probabilities vary between runs, so that some runs
/// build up long queues.
#[derive(Clone, Debug)]
pub struct Schedule {
    weights: [usize; 9],
    random: Random,
}

impl Schedule {
    /// Derives the probabilities from a seed.
    #[must_use]
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut weights = [0; 9];
        for weight in &mut weights[..5] {
            *weight = [1, 4, 16, 64][random.below(4)];
        }
        weights[5] = 2;
        weights[6] = 1;
        weights[7] = 2;
        weights[8] = 1;
        Self { weights, random }
    }

    fn choose(&mut self, steps: &[Step]) -> Option<Step> {
        let weight = |step: &Step| self.weights[kind(*step)];
        let total = steps.iter().map(weight).sum();
        let mut left = self.random.below(total);
        for step in steps {
            let weight = self.weights[kind(*step)];
            if left < weight {
                return Some(*step);
            }
            left -= weight;
        }
        None
    }
}

fn kind(step: Step) -> usize {
    match step {
        Step::Emit(_) => 0,
        Step::Next(..) => 1,
        Step::Transmit(..) => 2,
        Step::Arrive(..) => 3,
        Step::Control(_) => 4,
        Step::Snapshot(_) => 5,
        Step::Abort => 6,
        Step::Wait => 7,
        Step::Crash => 8,
    }
}

/// Statistics of a simulated run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Steps taken.
    pub steps: u64,
    /// Number of completed snapshots, all of which were consistent.
    pub completed: u64,
}

/// Runs a simulation to completion, choosing each step at random.
///
/// # Errors
///
/// Returns the first violated invariant.
pub fn run(setup: Setup, seed: u64) -> Result<Outcome, Violation> {
    let mut schedule = Schedule::new(seed);
    let mut world = World::new(setup);
    for steps in 0..STEPS_MAX {
        let Some(step) = schedule.choose(&world.steps()) else {
            world.check_final_state()?;
            return Ok(Outcome {
                steps,
                completed: world.completed,
            });
        };
        world.step(step)?;
    }
    Err(Violation::Endless)
}

const STEPS_MAX: u64 = 100_000;
