//! Time slice lengths: fixed, or varied to expose races.

use std::fmt;
use std::str::FromStr;

/// The time slice schedule for vCPUs that share a thread. HLT, PAUSE and device deadlines end a
/// slice early.
///
/// To find races, rerun a machine from a [`Checkpoint`](crate::snapshot::Checkpoint) with other
/// schedules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Schedule {
    /// Fixed-length slices of 5,000 instructions, or of 50,000 in nondeterministic runs that track
    /// the host clock.
    #[default]
    Even,
    /// Pseudorandom lengths. Three in eight seeds give uniform lengths up to 10,000 instructions,
    /// for races with narrow windows. Another three give powers of two up to 65,536, for races that
    /// need a long delay. The remaining two give each vCPU slow and fast phases, so that one falls
    /// far behind.
    Seeded(u64),
    /// Preempts at these ordered points, each a vCPU index and its instruction count. Slices
    /// otherwise last up to 131,072 instructions.
    Until(Vec<(u8, u64)>),
}

/// The end of a vCPU's time slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Switch {
    /// The vCPU's index.
    pub processor: u8,
    /// The vCPU's instruction count.
    pub ticks: u64,
    /// The linear address of the vCPU's next instruction.
    pub rip: u64,
    /// Whether the vCPU was preempted, as opposed to waiting.
    pub is_forced: bool,
}

impl Schedule {
    /// Returns the tick at which a slice of vCPU `number` that starts at `ticks` ends. `even` is
    /// the length for [`Schedule::Even`].
    pub(super) fn slice_end(&self, number: usize, ticks: u64, even: u64) -> u64 {
        ticks
            + match self {
                Self::Even => even,
                Self::Seeded(seed) => seeded_slice_length(*seed, number, ticks),
                Self::Until(points) => {
                    let is_next =
                        |point: &&(u8, u64)| usize::from(point.0) == number && point.1 > ticks;
                    let next = points.iter().find(is_next);
                    next.map_or(MAX_SLICE, |point| MAX_SLICE.min(point.1 - ticks))
                }
            }
    }
}

/// A pseudorandom slice length. It is stateless, so a rollback reproduces the schedule.
fn seeded_slice_length(seed: u64, number: usize, ticks: u64) -> u64 {
    let point = hash_seed(ticks ^ (number as u64) << 56);
    let random = hash_seed(seed ^ point);
    match hash_seed(seed) % 8 {
        0..=2 => 1 + random % MAX_UNIFORM_SLICE,
        3..=5 => 1 << (random % (MAX_SLICE_LOG2 + 1)),
        _ => {
            let is_slow = hash_seed(seed ^ (ticks / PHASE_TICKS) ^ (number as u64) << 56) & 1 == 0;
            if is_slow {
                1 + random % MAX_SLOW_SLICE
            } else {
                1 << MAX_SLICE_LOG2
            }
        }
    }
}

/// Returns the first pseudorandom number generated from `seed`.
fn hash_seed(mut seed: u64) -> u64 {
    seeded_rng::splitmix64(&mut seed)
}

/// Formats a seed as a number, preemption points as comma-separated `VCPU:INSTRUCTIONS`, and the
/// even schedule as an empty string.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Even => Ok(()),
            Self::Seeded(seed) => seed.fmt(f),
            // A lone colon distinguishes an empty list from `Even`.
            Self::Until(points) if points.is_empty() => f.write_str(":"),
            Self::Until(points) => {
                let mut between = "";
                for (processor, ticks) in points {
                    write!(f, "{between}{processor}:{ticks}")?;
                    between = ",";
                }
                Ok(())
            }
        }
    }
}

/// The string is neither a seed nor a list of preemption points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("neither a number nor preemption points such as 0:1500,1:2000")]
pub struct ScheduleError;

impl FromStr for Schedule {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        if text.is_empty() {
            return Ok(Self::Even);
        }
        if let Ok(seed) = text.parse() {
            return Ok(Self::Seeded(seed));
        }
        if text == ":" {
            return Ok(Self::Until(Vec::new()));
        }
        let point = |text: &str| {
            let (processor, ticks) = text.split_once(':')?;
            Some((processor.parse().ok()?, ticks.parse().ok()?))
        };
        let points: Option<Vec<_>> = text.split(',').map(point).collect();
        points.map(Self::Until).ok_or(ScheduleError)
    }
}

/// The default slice length, in instructions. Existing recordings depend on this value.
pub(super) const DEFAULT_SLICE: u64 = 5_000;
/// The slice length in nondeterministic runs. Fewer switches mean fewer host cache misses.
pub(super) const LONG_SLICE: u64 = 50_000;
/// Upper bound of uniformly distributed slice lengths.
const MAX_UNIFORM_SLICE: u64 = 10_000;
/// The largest exponent of power-of-two slice lengths.
const MAX_SLICE_LOG2: u64 = 16;
/// The longest slice in a vCPU's slow phase, which lasts `PHASE_TICKS`.
const MAX_SLOW_SLICE: u64 = 500;
const PHASE_TICKS: u64 = 200_000;
/// The slice length when no preemption point is near.
const MAX_SLICE: u64 = 1 << 17;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_round_trips_through_text() {
        let points = vec![(0, 15), (1, 20), (0, 700)];
        for turns in [
            Schedule::Even,
            Schedule::Seeded(u64::MAX),
            Schedule::Until(vec![]),
            Schedule::Until(points),
        ] {
            assert_eq!(turns.to_string().parse(), Ok(turns));
        }
        for wrong in ["x", "1:", "1:2,", "300:1", "-1"] {
            assert_eq!(wrong.parse::<Schedule>(), Err(ScheduleError), "{wrong}");
        }
    }

    #[test]
    fn switch_points_apply_per_vcpu() {
        let turns = Schedule::Until(vec![(0, 15), (1, 20), (0, 700)]);
        let ends = [(0, 0), (0, 15), (1, 0), (0, 700)]
            .map(|(number, at)| turns.slice_end(number, at, DEFAULT_SLICE));
        assert_eq!(ends, [15, 700, 20, 700 + MAX_SLICE]);
    }

    #[test]
    fn seeds_vary_slice_lengths() {
        let lengths = |seed| {
            (0..500).map(move |at| {
                Schedule::Seeded(seed).slice_end(1, at * 10_000, DEFAULT_SLICE) - at * 10_000
            })
        };
        let is_power = |seed| lengths(seed).all(u64::is_power_of_two);
        let powers = (0..200).filter(|&seed| is_power(seed)).count();
        assert!((45..105).contains(&powers), "{powers}");
        for seed in 0..200 {
            let (shortest, longest) = (lengths(seed).min(), lengths(seed).max());
            assert!(shortest < Some(200) && longest > Some(9_000), "{seed}");
        }
        // Some seed makes one vCPU slow and the other fast.
        let both =
            |seed| [0, 1].map(|number| Schedule::Seeded(seed).slice_end(number, 0, DEFAULT_SLICE));
        assert!(
            (0..200)
                .any(|seed| both(seed)[0] < MAX_SLOW_SLICE && both(seed)[1] == 1 << MAX_SLICE_LOG2)
        );
        assert!(!lengths(3).eq(lengths(4)));
    }
}
