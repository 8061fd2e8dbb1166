//! For debug builds: checks that a translation that has moved is equal to a new one.

use super::cache::{Translator, with_numbers};
use crate::arena::Parts;
use crate::codegen::emit::WHOLE_LINK;
use crate::codegen::unit::UnitId;
use crate::exec::Cpu;
use crate::exec::block::MappedPage;

/// The parameters of a unit's translation, in addition to its block.
pub(crate) struct Origin {
    /// Branches that were expected to be taken, a bit each.
    pub(crate) taken: u64,
    /// Instructions that were expected to trap, a bit each.
    pub(crate) trapping: u64,
    pub(crate) at: Parts,
    pub(crate) first_link: usize,
}

impl Cpu {
    /// Compares all translations of a page that has moved with new ones.
    pub(crate) fn check_relocated(&self, page: &MappedPage) {
        for &id in page.units().borrow().iter() {
            self.translator.check_relocated(id);
        }
    }
}

impl Translator {
    fn check_relocated(&self, id: UnitId) {
        let unit = &self.units[id.0 as usize];
        let Origin {
            taken,
            trapping,
            at,
            first_link,
        } = unit.origin;
        // The block's other unit has changed the set of trapping instructions. This unit is still
        // correct, but a new one differs.
        if trapping != unit.block.trapping() {
            return;
        }
        let mut lowered =
            self.lower_uncached(&unit.block, (unit.mode, unit.is_unshared), id, taken);
        let called = self.code.call_entry(id).map(|_| unit.mode);
        let (mut split, entries) = with_numbers(
            &mut lowered,
            (id, called),
            first_link,
            unit.pages,
            &unit.block,
        );
        split.move_exits(unit.moved_by.wrapping_neg());
        let links: Vec<_> = lowered
            .links
            .iter()
            .map(|link| split.place(entries.start + link.at, at))
            .collect();
        let (mut hot, mut cold) = split.bytes(at);
        for (part, from) in [(&mut hot, at.hot), (&mut cold, at.cold)] {
            let found = self.code.bytes(from, part.len());
            // Links may be chained.
            for link in links.iter().filter_map(|link| link.checked_sub(from)) {
                let link = link as usize..link as usize + WHOLE_LINK;
                if let Some(bytes) = found.get(link.clone()) {
                    part[link].copy_from_slice(bytes);
                }
            }
            assert!(part == found, "the unit at {:#x}", unit.block.linear());
        }
    }
}
