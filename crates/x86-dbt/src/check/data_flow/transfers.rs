//! Checks control transfers to other units (invariant 10), and models the contracts of the
//! trampolines in `jit/`.

use core::mem::offset_of;

use super::{
    FIRST_TEMP_LOCATION, MISSED_ADDRESS_LOCATION, PIN_LOCATION, PartialUpdate, Path, R14, R15,
    header_location,
};
use crate::check::Invariant;
use crate::check::form::{X87, XMM, YMM};
use crate::check::graph::Instruction;
use crate::check::slots::{Cache, Slot};
use crate::check::values::{Definition, Tag};
use crate::memory::layout::Header;

const EXIT: usize = offset_of!(Header, exit);
const INTERPRET: usize = offset_of!(Header, interpret);
const FIRST_HOOK: usize = offset_of!(Header, hook_entries);
const LAST_HOOK: usize = FIRST_HOOK + 2 * size_of::<usize>();
const LOAD_XMM: usize = offset_of!(Header, load_xmm);
const LOAD_YMM: usize = offset_of!(Header, load_ymm);
const LOAD_X87: usize = offset_of!(Header, load_x87);

impl Path<'_> {
    /// Checks that no table entry is half written when control leaves the unit. Calls are the
    /// exception: the caller writes the key of the return cache entry at index R15, and the callee
    /// completes the entry.
    pub(super) fn leave(&self, is_call: bool) -> Result<(), Invariant> {
        Invariant::Table.require(match self.state.update {
            Some(PartialUpdate::Return(index)) => {
                is_call && self.get(R15).as_constant() == Some(index as u64)
            }
            Some(PartialUpdate::Pin(..)) => false,
            None => !is_call,
        })
    }

    pub(super) fn pop(&mut self, i: &Instruction) -> Result<(), Invariant> {
        let index = match self.slot(i) {
            Some(Slot::ReturnCode { index }) => index,
            _ => self
                .get(i.form.index)
                .as_constant()
                .ok_or(Invariant::Table)? as usize,
        };
        Invariant::Table.require(self.state.update.take() == Some(PartialUpdate::Return(index)))
    }

    pub(super) fn jump(&mut self, i: &Instruction) -> Result<(), Invariant> {
        if self.slot(i) != Some(Slot::Header(EXIT)) {
            Invariant::IndirectTarget.require(self.cache_of_target(i)? != Cache::Calls)?;
        }
        self.leave(false)
    }

    pub(super) fn call(&mut self, i: &Instruction) -> Result<(), Invariant> {
        match self.slot(i) {
            Some(Slot::Header(offset)) if header_location(offset) != Some(FIRST_TEMP_LOCATION) => {
                self.leave(false)?;
                self.call_trampoline(i, offset)
            }
            _ => {
                Invariant::IndirectTarget.require(self.cache_of_target(i)? == Cache::Calls)?;
                self.leave(true)?;
                self.clobber_all();
                Ok(())
            }
        }
    }

    fn cache_of_target(&mut self, i: &Instruction) -> Result<Cache, Invariant> {
        let slot = self.slot(i).ok_or(Invariant::IndirectTarget)?;
        match self
            .load(i, slot)?
            .map(|value| self.values.definition(value))
        {
            Some(&Definition::Target(cache)) => Ok(cache),
            _ => Err(Invariant::IndirectTarget),
        }
    }

    fn call_trampoline(&mut self, i: &Instruction, offset: usize) -> Result<(), Invariant> {
        self.clobber(PIN_LOCATION);
        match offset {
            LOAD_XMM => self.state.vectors |= XMM,
            LOAD_YMM => self.state.vectors |= XMM | YMM,
            LOAD_X87 => self.state.vectors |= XMM | X87,
            FIRST_HOOK..=LAST_HOOK => self.clobber_all(),
            // The interpreter only returns here if no translation was removed, so shared checks
            // stay valid.
            INTERPRET => {
                (0..MISSED_ADDRESS_LOCATION).for_each(|location| self.clobber(location));
                self.state.vectors = 0;
                self.state.is_interpreted = i.position >= self.unit.hot.len();
            }
            _ => return self.call_miss_handler(offset),
        }
        self.clobber(R14);
        self.clobber(R15);
        Ok(())
    }

    /// Checks a call to a TLB miss handler, which indexes the TLB by R15. Each bank has separate
    /// handlers for reads and writes.
    fn call_miss_handler(&mut self, offset: usize) -> Result<(), Invariant> {
        let probe = *self.values.definition(self.get(R14));
        let Definition::Probe(address, Tag::FirstWay { write }) = probe else {
            return Err(Invariant::Table);
        };
        let bank = usize::from(self.unit.mode.bank());
        let first = offset_of!(Header, tlb_miss_handlers) + 8 * (2 * bank + usize::from(write));
        // The handlers in the second half of the table are equally valid. They behave differently
        // only on pages that are partly covered by watchpoints.
        let is_matching = offset == first || offset == first + 8 * 8;
        Invariant::Table.require(is_matching && self.has_probed_entry())?;
        self.set_probe(address, Tag::SecondWay { write });
        self.clobber(MISSED_ADDRESS_LOCATION);
        Ok(())
    }
}
