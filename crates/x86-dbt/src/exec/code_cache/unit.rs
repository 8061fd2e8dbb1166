//! Bookkeeping for a unit, which is the translation of one block.

use std::rc::Rc;

use smallvec::SmallVec;

use super::links::Link;
#[cfg(debug_assertions)]
use super::relocation_check::Origin;
use crate::codegen::unit::{Mode, UnitId};
use crate::exec::block::Block;
use crate::memory::frame::Frame;
use crate::memory::layout::UnitPages;

pub(crate) struct Unit {
    pub(crate) block: Rc<Block>,
    pub(crate) mode: Mode,
    /// Whether this is the fallback translation, in which every access has its own TLB check. It
    /// runs only after a TLB check shared by several accesses has failed.
    pub(crate) is_unshared: bool,
    pub(crate) pages: UnitPages,
    /// The distance by which the unit's block has moved since the translation was made.
    pub(crate) relocation_delta: u64,
    /// Links that are chained to this unit.
    pub(crate) incoming: SmallVec<u32, 4>,
    /// Whether the unit has run since [recording](crate::jit::Jit::record_recent_code) began.
    pub(crate) is_recent: bool,
    /// Number of jumps that reached this unit while different code was mapped at its guest address.
    pub(crate) wrong_targets: u8,
    /// The number of consecutive traps of each instruction. For an instruction that is already
    /// marked as trapping, this counts consecutive executions without a trap instead.
    pub(crate) trap_streaks: Vec<u8>,
    /// Whether stores may use pins, which cannot hold a write window.
    pub(crate) has_write_pins: bool,
    /// Number of interpreted stores to data on a page with code.
    pub(crate) stores_beside_code: u8,
    /// Whether the host code can be patched when its block moves to another linear address.
    pub(crate) is_relocatable: bool,
    #[cfg(debug_assertions)]
    pub(crate) origin: Origin,
    /// How often the unit has been relocated.
    #[cfg(debug_assertions)]
    pub(super) relocations: u64,
}

impl Unit {
    /// Returns whether this unit is the current translation of its block.
    pub(crate) fn is_current(&self, id: UnitId) -> bool {
        self.block.unit_of_kind(self.mode, self.is_unshared) == Some(id)
    }

    /// Removes the unit from its block and from the jump cache.
    pub(crate) fn unregister(&self, frame: &mut Frame) {
        if self.is_unshared {
            self.block.set_unshared_unit(None);
        } else {
            self.block.set_unit(self.mode, None);
            frame.invalidate_jump(self.mode.index(), self.block.entry());
        }
    }

    /// Returns the jump cache's key for the target of `link`, which leaves this unit.
    pub(crate) fn target(&self, link: &Link) -> u64 {
        self.block
            .entry_at(self.block.rip().wrapping_add(link.distance))
    }
}
