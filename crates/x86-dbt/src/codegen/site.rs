//! Identifies a call from translated code to the interpreter by a single number, which is embedded
//! in the code.

use super::hooks::HookPoint;
use super::unit::UnitId;

/// Packs the unit ID, the range of instructions to interpret, and whether the first is
/// untranslatable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Site(pub(crate) u32);

impl Site {
    /// The number of units that can be encoded.
    pub(crate) const UNITS_MAX: usize = 1 << (32 - UNIT);

    /// Creates the site for instructions `first..end` of `unit`. A block has at most 48
    /// instructions.
    pub(crate) fn new(unit: UnitId, first: usize, end: usize, untranslated: bool) -> Self {
        debug_assert!(first < end && end < 1 << OP_BITS && (unit.0 as usize) < Self::UNITS_MAX);
        let numbers = (end << OP_BITS | first) as u32;
        Self(unit.0 << UNIT | u32::from(untranslated) << UNTRANSLATED | numbers)
    }

    /// Creates the site for a hook before instruction `op`. In place of the end it has a number
    /// that no block reaches.
    pub(super) fn hook(unit: UnitId, point: HookPoint, op: usize) -> Self {
        Self::new(unit, op, OP_MASK - point as usize, false)
    }

    pub(crate) fn hook_point(self) -> Option<HookPoint> {
        HookPoint::ALL.get(OP_MASK - self.end()).copied()
    }

    /// This site with its unit ID replaced by `unit`.
    pub(super) fn of(self, unit: UnitId) -> Self {
        Self(self.0 & ((1 << UNIT) - 1) | unit.0 << UNIT)
    }

    pub(crate) fn unit(self) -> UnitId {
        UnitId(self.0 >> UNIT)
    }

    pub(crate) fn first(self) -> usize {
        self.0 as usize & OP_MASK
    }

    pub(crate) fn end(self) -> usize {
        (self.0 >> OP_BITS) as usize & OP_MASK
    }

    pub(crate) fn is_untranslated(self) -> bool {
        self.0 >> UNTRANSLATED & 1 != 0
    }
}

const OP_BITS: u32 = 6;
const OP_MASK: usize = (1 << OP_BITS) - 1;
const UNTRANSLATED: u32 = 2 * OP_BITS;
const UNIT: u32 = UNTRANSLATED + 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_fields_round_trip() {
        let last = UnitId(u32::try_from(Site::UNITS_MAX - 1).unwrap());
        for (unit, first, end, untranslated) in [
            (UnitId(0), 0, 1, false),
            (last, 47, 48, true),
            (UnitId(5), 3, 9, true),
        ] {
            let site = Site::new(unit, first, end, untranslated);
            assert_eq!((site.unit(), site.first(), site.end()), (unit, first, end));
            assert_eq!(site.is_untranslated(), untranslated);
            assert_eq!(
                site.of(UnitId(7)),
                Site::new(UnitId(7), first, end, untranslated)
            );
        }
    }
}
