//! Relocates the translations of remapped guest code, by patching their embedded addresses in
//! place.

use std::cell::RefCell;

use super::cache::Translator;
use crate::codegen::unit::UnitId;
use crate::memory::frame::Frame;

impl Translator {
    /// Adapts `units`, all those of one page, to the same code `by` bytes further on. Must come
    /// before their blocks are moved. All pages to which links lead without an exit must move, too.
    /// Returns the [modes](crate::codegen::unit::Mode::index) of the units, a bit each: their
    /// return caches must be cleared.
    pub(crate) fn relocate_units(
        &mut self,
        frame: &mut Frame,
        units: &RefCell<Vec<UnitId>>,
        by: u64,
    ) -> u32 {
        let mut modes = 0;
        units.borrow_mut().retain(|&id| {
            modes |= 1 << self.units[id.0 as usize].mode.index();
            self.relocate_unit(frame, id, by)
        });
        modes
    }

    /// Moves one unit; returns whether it still exists.
    fn relocate_unit(&mut self, frame: &mut Frame, id: UnitId, by: u64) -> bool {
        let unit = &self.units[id.0 as usize];
        // The unit is no longer reachable.
        if !unit.is_current(id) || !unit.block.is_valid() {
            return false;
        }
        if !unit.is_relocatable {
            self.detach(frame, id);
            return false;
        }
        self.code.relocate(id, by);
        self.has_moved = true;
        let unit = &mut self.units[id.0 as usize];
        unit.moved_by = unit.moved_by.wrapping_add(by);
        if !unit.is_unshared {
            let (mode, entry) = (unit.mode.index(), unit.block.entry());
            if frame.forget_jump(mode, entry) {
                let code = self.code.checked_entry(id);
                frame.remember_jump(mode, entry.wrapping_add(by), code);
            }
        }
        true
    }
}
