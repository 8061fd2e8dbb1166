//! Checks in debug builds that a relocated translation equals a fresh translation.
//!
//! A unit is compared after its first, second, fourth, eighth relocation, and so on. Comparing it
//! every time would translate a whole program again at each start. Relocation adds to the addresses
//! in place, so a wrong one is still wrong at the next comparison.

use super::cache::Translator;
use crate::codegen::emit::LINK_TOTAL_BYTES;
use crate::codegen::template::Instance;
use crate::codegen::translation_key::Profile;
use crate::codegen::unit::UnitId;
use crate::exec::Cpu;
use crate::exec::block::MappedPage;

/// The inputs, other than the block, that are needed to reproduce a unit's host code.
pub(crate) struct Origin {
    pub(crate) profile: Profile,
    pub(crate) instance: Instance,
}

impl Cpu {
    /// Compares the units of a relocated page with fresh translations, if they are due.
    pub(crate) fn check_relocated(&mut self, page: &MappedPage) {
        for &id in page.units().borrow().iter() {
            self.translator.check_relocated(id);
        }
    }
}

impl Translator {
    fn check_relocated(&mut self, id: UnitId) {
        let relocations = &mut self.units[id.0 as usize].relocations;
        *relocations += 1;
        if !relocations.is_power_of_two() {
            return;
        }
        let unit = &self.units[id.0 as usize];
        let Origin { profile, instance } = unit.origin;
        // Another unit of the same block has changed the set of trapping instructions. This unit is
        // still correct, but a fresh translation would differ.
        if profile.trapping != unit.block.trapping() {
            return;
        }
        let translation_key = self.key_for_block(&unit.block, unit.mode, unit.is_unshared);
        let mut template = self.generate(&unit.block, translation_key, profile);
        template.move_exits(unit.relocation_delta.wrapping_neg());
        let new = template.instantiate(unit.mode, instance);
        let (mut hot, mut cold, links, at) = (new.hot, new.cold, new.links, new.at);
        for (part, from) in [(&mut hot, at.hot), (&mut cold, at.cold)] {
            let found = self.code.bytes(from, part.len());
            // Exclude links from the comparison, because chaining may have patched them.
            for link in links.iter().filter_map(|link| link.checked_sub(from)) {
                let link = link as usize..link as usize + LINK_TOTAL_BYTES;
                if let Some(bytes) = found.get(link.clone()) {
                    part[link].copy_from_slice(bytes);
                }
            }
            assert!(part == found, "the unit at {:#x}", unit.block.linear());
        }
    }
}
