//! Checks emitted code before it becomes executable. `doc/invariants.md` lists the invariants.
//!
//! The checker shares only the frame's layout and the translation mode with the code generator. It
//! sees neither guest code nor how it was classified, and verifies the offsets that it is given.
//!
//! - Level 1 ([`structure`]) looks at each instruction and branch alone. It is always on.
//! - Level 2 ([`data_flow`]) follows values from their checks to their uses. It is on with debug
//!   assertions, in fuzzing, and on request: see [`Level2`].
//!
//! [`CodeCache`] owns the executable memory, so no other module can write there.

mod code_cache;
mod data_flow;
mod decode;
mod form;
mod graph;
mod slots;
mod structure;
#[cfg(test)]
mod tests;
mod values;

use crate::codegen::lowered::UncheckedUnit;
pub(crate) use code_cache::CodeCache;

impl UncheckedUnit {
    /// Converts a code cache offset to a position in the unit. Positions count through the hot code
    /// and continue through the cold code.
    fn position(&self, offset: u32) -> Option<usize> {
        let hot = offset.wrapping_sub(self.at.hot) as usize;
        let cold = offset.wrapping_sub(self.at.cold) as usize;
        if hot < self.hot.len() {
            return Some(hot);
        }
        (cold < self.cold.len()).then_some(self.hot.len() + cold)
    }

    /// The inverse of [`position`](Self::position).
    fn offset(&self, position: usize) -> u32 {
        match position.checked_sub(self.hot.len()) {
            Some(cold) => self.at.cold.wrapping_add(cold as u32),
            None => self.at.hot.wrapping_add(position as u32),
        }
    }

    /// Returns the position of a branch target that is `distance` bytes from `position` in the code
    /// cache, or `None` if it is outside the unit.
    fn target(&self, position: usize, distance: i64) -> Option<usize> {
        self.position(u32::try_from(i64::from(self.offset(position)) + distance).ok()?)
    }
}

/// An invariant that the checker enforces, numbered as in `doc/invariants.md`. The `Display` text
/// describes a violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Invariant {
    #[error("an instruction is not on the allow-list")]
    Instruction = 1,
    #[error("a prefix changes an address or a branch")]
    Prefix = 2,
    #[error("a memory operand has an unknown shape")]
    Operand = 3,
    #[error("a frame slot does not permit the access")]
    FrameSlot = 4,
    #[error("RSP is exposed or unbalanced")]
    StackPointer = 5,
    #[error("execution leaves the unit's instructions")]
    Branch = 6,
    #[error("a link or relocation would patch other code")]
    Patch = 7,
    #[error("no TLB check covers an access")]
    GuestAccess = 8,
    #[error("a table is used with an unchecked index or entry")]
    Table = 9,
    #[error("an indirect target is not from the matching cache")]
    IndirectTarget = 10,
    #[error("a division or an aligned access may fault")]
    HostFault = 11,
    #[error("the guest's vector registers are not loaded")]
    VectorState = 12,
}

impl Invariant {
    #[inline]
    fn require(self, holds: bool) -> Result<(), Self> {
        if holds { Ok(()) } else { Err(self) }
    }

    fn at(self, position: usize) -> Violation {
        Violation {
            invariant: self,
            position,
        }
    }
}

/// The reason why a unit was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant} (invariant {}, byte {position:#x})", *invariant as u8)]
pub(crate) struct Violation {
    invariant: Invariant,
    /// Byte offset in the unit, counting the hot code first and then the cold code.
    position: usize,
}

/// Selects the units on which the data-flow analysis (level 2) runs.
#[derive(Clone, Copy, Default)]
pub(crate) enum Level2 {
    Off,
    /// Every fourth unit. Checking all units would make the tests that boot Linux 10% slower.
    Sampled,
    #[default]
    All,
}

impl Level2 {
    /// Chooses the setting from the build configuration, the environment and the size of the
    /// guest's RAM.
    pub(crate) fn for_guest(ram_bytes: u64) -> Self {
        let request = std::env::var_os("SOFTMETAL_CHECK_DATA_FLOW");
        if cfg!(fuzzing) || request.is_some_and(|value| !value.is_empty() && value != "0") {
            Self::All
        } else if !cfg!(debug_assertions) {
            Self::Off
        } else if ram_bytes > 64 << 20 {
            Self::Sampled
        } else {
            Self::All
        }
    }
}

/// Runs the structural and data-flow checks, and reuses their buffers between units.
#[derive(Default)]
struct Checker {
    level2: Level2,
    units: u64,
    decoder: decode::Decoder,
    structure: structure::Structure,
    data_flow: data_flow::DataFlow,
}

impl Checker {
    fn check(&mut self, unit: &UncheckedUnit) -> Result<(), Violation> {
        self.structure.check(&mut self.decoder, unit)?;
        self.units += 1;
        match self.level2 {
            Level2::Off => Ok(()),
            Level2::Sampled if !self.units.is_multiple_of(4) => Ok(()),
            _ => self.data_flow.check(&mut self.decoder, unit),
        }
    }
}
