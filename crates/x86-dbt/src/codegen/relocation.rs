//! Host code for guest code that is mapped at several linear addresses, as libraries are: generated
//! once, then copied with other addresses in it.

use std::ops::Range;

use super::lower::Policy;
use super::lowered::Lowered;
use super::site::Site;
use super::unit::{Mode, UnitId};

/// Linear addresses at which every address in the host code takes a whole word, so that the code
/// has the same length everywhere: from 8 GiB on, as no instruction reaches further than 2 GiB, and
/// in the lower half of the address space.
const WORDS: Range<u64> = 1 << 33..1 << 47;

/// Whether the host code for `linear` can be copied to other addresses.
pub(crate) fn is_in_range(linear: u64) -> bool {
    WORDS.contains(&linear)
}

/// Everything that host code depends on in addition to the guest's bytes and their address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Conditions {
    pub(crate) mode: Mode,
    pub(crate) policy: Policy,
    /// Instructions that are left to the interpreter because they trap, a bit each.
    pub(crate) trapping: u64,
}

/// Host code of a block from which copies are made.
#[derive(Debug)]
pub(crate) struct Relocatable {
    lowered: Lowered,
    linear: u64,
    conditions: Conditions,
    /// Branches that were expected to be taken, a bit each.
    pub(crate) taken: u64,
}

impl Relocatable {
    /// Creates a relocatable copy of `lowered`, the translation of the block at `linear`; `None` if
    /// it cannot be moved.
    pub(crate) fn new(
        lowered: &Lowered,
        linear: u64,
        conditions: Conditions,
        taken: u64,
    ) -> Option<Self> {
        // Coverage uses linear addresses.
        let can_move =
            WORDS.contains(&linear) && !lowered.code.is_fixed && !conditions.policy.counts_edges;
        can_move.then(|| Self {
            lowered: lowered.clone(),
            linear,
            conditions,
            taken,
        })
    }

    /// The code of `unit`, whose block has the same bytes at `linear`; `None` if it must be
    /// generated again.
    pub(crate) fn at(&self, linear: u64, unit: UnitId, conditions: Conditions) -> Option<Lowered> {
        if conditions != self.conditions || !WORDS.contains(&linear) {
            return None;
        }
        let by = linear.wrapping_sub(self.linear);
        let mut lowered = self.lowered.clone();
        let code = &mut lowered.code;
        for &at in code.addresses.iter().chain(&code.exits) {
            let (word, _) = code.bytes[at..]
                .split_first_chunk_mut()
                .expect("eight bytes were written there");
            *word = u64::from_le_bytes(*word).wrapping_add(by).to_le_bytes();
        }
        for &at in &code.sites {
            let (word, _) = code.bytes[at..]
                .split_first_chunk_mut()
                .expect("four bytes were written there");
            *word = Site(u32::from_le_bytes(*word)).of(unit).0.to_le_bytes();
        }
        for link in &mut lowered.links {
            link.target = link.target.wrapping_add(by);
        }
        Some(lowered)
    }
}
