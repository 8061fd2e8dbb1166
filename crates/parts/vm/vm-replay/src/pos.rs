//! Positions in a run.

use std::fmt;

/// A position in a run, between two instructions. A replay goes through the same positions in the
/// same order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Pos {
    /// Number of instructions retired before this position.
    pub ticks: u64,
    /// Number of faults since the last retired instruction: a fault changes the machine without
    /// retiring an instruction.
    pub faults: u32,
    /// The machine's time in nanoseconds, which also advances while the guest is idle.
    pub ns: u64,
}

impl Pos {
    /// The position after `ticks` instructions, without faults and idle time.
    #[must_use]
    pub fn at(ticks: u64, ns: u64) -> Self {
        let faults = 0;
        Self { ticks, faults, ns }
    }
}

impl fmt::Display for Pos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ticks, faults, ns } = self;
        write!(f, "instruction {ticks}")?;
        if *faults > 0 {
            write!(f, " + {faults} faults")?;
        }
        write!(f, " ({}.{:09} s)", ns / 1_000_000_000, ns % 1_000_000_000)
    }
}
