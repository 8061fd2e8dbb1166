//! Checks accesses to the frame: the header, the TLB, pins and branch target caches (invariant 9).
//!
//! An entry is marked as empty by a key that maps to a different index. A bounds check on the index
//! is therefore not enough. The index must be derived from the address that is being looked up.

use core::mem::offset_of;

use super::guards::Comparison;
use super::{PIN_LOCATION, PartialUpdate, Path, R14, R15, header_location};
use crate::check::Invariant;
use crate::check::form::{Operand, Operation, X87, XMM, YMM};
use crate::check::graph::Instruction;
use crate::check::slots::{Cache, PinField, PinId, Slot};
use crate::check::values::{Check, Definition, Role, Tag, Value};
use crate::memory::layout::{EDGES, Header, LAST_JUMP, LAST_SET, PIN_GROUP, Pin};
use crate::memory::pages::PAGE;

const EDGE: usize = offset_of!(Header, edge);
const CODE_BASE: usize = offset_of!(Header, code_base);
const XMM_LIVE: usize = offset_of!(Header, xmm_live);
const YMM_LIVE: usize = offset_of!(Header, ymm_live);
const X87_LIVE: usize = offset_of!(Header, x87_live);
const R14_AND_MEMORY: [Operand; 2] = [Operand::Register(R14 as u8), Operand::Memory];

impl Path<'_> {
    /// Interprets `i` if it starts a tag check by combining the address in R14 with a tag, or if it
    /// restores the address after such a check. Returns `false` for other instructions.
    #[inline]
    pub(super) fn probe(&mut self, i: &Instruction, slot: Slot) -> Result<bool, Invariant> {
        if i.form.operands != R14_AND_MEMORY {
            return Ok(false);
        }
        let address = self.get(R14);
        match slot {
            Slot::TlbTag { write } if i.form.operation == Operation::Xor => {
                Invariant::Table.require(
                    usize::from(i.form.index) == R15 && self.address_of_set() == Some(address),
                )?;
                self.set_probe(address, Tag::FirstWay { write });
            }
            Slot::Pin {
                pin,
                field: PinField::Page,
            } => {
                // A pin may span several pages, so it needs SUB. XOR yields an offset only within a
                // single page.
                let operation = i.form.operation;
                if !matches!(operation, Operation::Sub | Operation::Add) {
                    return Ok(false);
                }
                Invariant::Table.require(self.state.update.is_none())?;
                let probed = Tag::Pin(pin);
                self.state.locations[R14] = match *self.values.definition(address) {
                    _ if operation == Operation::Sub => {
                        self.values.define(Definition::Probe(address, probed))
                    }
                    // ADD undoes the subtraction.
                    Definition::Probe(original, tag) if tag == probed => original,
                    _ => return Ok(false),
                };
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// If R15 holds the offset of a TLB set, returns the address from which the offset was
    /// computed.
    fn address_of_set(&self) -> Option<Value> {
        let shifted = self
            .values
            .operand_of(self.get(R15), Operation::And, LAST_SET as u64)?;
        let rotated = self.values.operand_of(shifted, Operation::Rorx, 7);
        rotated.or_else(|| self.values.operand_of(shifted, Operation::Shr, 7))
    }

    pub(super) fn set_probe(&mut self, address: Value, tag: Tag) {
        let probe = self.values.define(Definition::Probe(address, tag));
        self.state.locations[R14] = probe;
        self.state.locations[R15] = self.values.define(Definition::ProbedEntry(probe));
    }

    /// Returns whether R15 still points to the TLB entry whose tag was combined with R14.
    pub(super) fn has_probed_entry(&self) -> bool {
        *self.values.definition(self.get(R15)) == Definition::ProbedEntry(self.get(R14))
    }

    /// Interprets a CMP against a cache key, a pin's limit, or the "loaded" flag of a vector
    /// register set. Returns `None` for other instructions.
    #[inline]
    pub(super) fn compare_entry(
        &mut self,
        i: &Instruction,
        slot: Slot,
    ) -> Result<Option<Comparison>, Invariant> {
        if i.form.operation != Operation::Compare {
            return Ok(None);
        }
        let with_zero = i.form.operands[1] == Operand::Immediate && i.immediate == 0;
        Ok(match slot {
            Slot::Header(XMM_LIVE) if with_zero => Some(Comparison::Loaded(XMM)),
            Slot::Header(YMM_LIVE) if with_zero => Some(Comparison::Loaded(XMM | YMM)),
            Slot::Header(X87_LIVE) if with_zero => Some(Comparison::Loaded(XMM | X87)),
            _ if i.form.operands != R14_AND_MEMORY => None,
            Slot::Key(cache) => {
                Invariant::Table
                    .require(usize::from(i.form.index) == R15 && self.is_index_of_key(cache))?;
                Some(Comparison::Key(cache))
            }
            Slot::Pin { pin, field } => {
                match (*self.values.definition(self.get(R14)), limit(field)) {
                    (Definition::Probe(address, tag), Some(limit)) if tag == Tag::Pin(pin) => {
                        let (span, write) = ((PAGE + 1 - limit) as u16, pin.is_writable());
                        Some(Comparison::PinLimit(
                            pin,
                            Check {
                                address,
                                span,
                                write,
                            },
                        ))
                    }
                    _ => None,
                }
            }
            _ => None,
        })
    }

    /// Returns whether R15 is an index at which `cache` may hold the key in R14.
    fn is_index_of_key(&mut self, cache: Cache) -> bool {
        let (key, index) = (self.get(R14), self.get(R15));
        if cache == Cache::Returns {
            return index == self.values.truncate(key, 1);
        }
        // A key has two possible slots in a jump cache, selected by bits 4 to 19 and 0 to 15.
        let first = self.values.truncate(key, 4);
        let second = self.values.apply_constant(Operation::Shl, first, 4);
        let second = self.values.truncate(second, 4);
        let bits = self
            .values
            .operand_of(index, Operation::And, LAST_JUMP as u64);
        bits == Some(first) || bits == Some(second)
    }

    /// Checks the index with which `i` accesses `slot`. Returns the slot's value, if anything is
    /// known about it.
    #[inline]
    pub(super) fn load(&mut self, i: &Instruction, slot: Slot) -> Result<Option<Value>, Invariant> {
        Ok(match slot {
            Slot::Header(CODE_BASE) => Some(Value::CODE_BASE),
            Slot::Header(EDGE) => {
                let edge = self.values.unknown();
                Some(
                    self.values
                        .apply_constant(Operation::And, edge, EDGES as u64 - 1),
                )
            }
            Slot::Header(offset) if offset % 8 == 0 => {
                header_location(offset).map(|at| self.get(at))
            }
            Slot::Pin {
                pin,
                field: PinField::Host,
            } => {
                let check = self.values.check_of(self.get(PIN_LOCATION), Role::Pin(pin));
                check.map(|check| self.values.define_checked(Role::HostPage, check))
            }
            Slot::TlbHost => Some(
                self.values
                    .define_checked(Role::HostPage, self.entry(i.form.index)?),
            ),
            Slot::TlbTag { write } => {
                let check = self.entry(i.form.index)?;
                (check.write == write).then(|| self.values.define_checked(Role::GuestPage, check))
            }
            Slot::Key(_) => return Err(Invariant::Table),
            Slot::Code(cache) => {
                let index = self.values.definition(self.get(i.form.index));
                Invariant::IndirectTarget.require(*index == Definition::Hit(cache))?;
                Some(self.values.define(Definition::Target(cache)))
            }
            Slot::EdgeCount => {
                Invariant::Table.require(self.is_edge(self.get(i.form.index)))?;
                None
            }
            Slot::Header(_) | Slot::Pin { .. } | Slot::FilledPins { .. } | Slot::FetchPage => None,
            Slot::ReturnKey { .. } | Slot::ReturnCode { .. } => None,
        })
    }

    /// Returns the successful TLB check whose entry `register` points to.
    pub(super) fn entry(&self, register: impl Into<usize>) -> Result<Check, Invariant> {
        self.values
            .check_of(self.get(register), Role::Entry)
            .ok_or(Invariant::Table)
    }

    fn is_edge(&self, value: Value) -> bool {
        self.values.maximum(value) < EDGES as u64
    }

    /// Interprets a write to `slot`. `value` is the new value of the whole word, if it is known.
    pub(super) fn store(
        &mut self,
        i: &Instruction,
        slot: Slot,
        value: Option<Value>,
    ) -> Result<(), Invariant> {
        let value = value.unwrap_or_else(|| self.values.unknown());
        match (slot, self.state.update) {
            (Slot::Header(offset), _) => {
                Invariant::Table.require(offset / 8 != EDGE / 8 || self.is_edge(value))?;
                if let Some(location) = header_location(offset) {
                    self.set(location, value);
                }
            }
            (Slot::EdgeCount, _) => {}
            (Slot::ReturnKey { index }, None) => {
                self.state.update = Some(PartialUpdate::Return(index));
            }
            (Slot::Pin { pin, field }, _) => self.fill_pin(pin, field, value)?,
            // Filling a pin must end by marking its group, because a flush clears only the marked
            // groups.
            (
                Slot::FilledPins { group },
                Some(PartialUpdate::Pin(pin, PinField::WideLimit, check)),
            ) => {
                let marks = i.form.operation == Operation::Move && i.immediate != 0;
                Invariant::Table.require(marks && group == usize::from(pin.0) / PIN_GROUP)?;
                self.state.update = None;
                self.state.locations[PIN_LOCATION] =
                    self.values.define_checked(Role::Pin(pin), check);
            }
            _ => return Err(Invariant::Table),
        }
        Ok(())
    }

    /// Checks a write to one field of a pin. Other units rely on the pin's contents, so its fields
    /// must be written in order, from the TLB entry in R15.
    fn fill_pin(&mut self, pin: PinId, field: PinField, value: Value) -> Result<(), Invariant> {
        let check = self.entry(R15)?;
        let is = |role| self.values.check_of(value, role) == Some(check);
        let is_limit = value.as_constant() == limit(field);
        let (previous, is_valid) = match field {
            // This also proves that neither scratch register holds an unfinished check against the
            // pin's old page.
            PinField::Page => (None, is(Role::GuestPage) && value == self.get(R14)),
            PinField::Host => (Some(PinField::Page), is(Role::HostPage)),
            PinField::Limit => (Some(PinField::Host), is_limit),
            PinField::WideLimit => (Some(PinField::Limit), is_limit),
        };
        let is_next =
            self.state.update == previous.map(|field| PartialUpdate::Pin(pin, field, check));
        self.state.update = Some(PartialUpdate::Pin(pin, field, check));
        self.clobber(PIN_LOCATION);
        Invariant::Table.require(is_valid && is_next && check.write == pin.is_writable())
    }
}

/// Returns the value that a limit field has in a filled pin, or `None` if `field` is not a limit.
fn limit(field: PinField) -> Option<u64> {
    match field {
        PinField::Limit => Some(Pin::LIMIT.into()),
        PinField::WideLimit => Some(Pin::WIDE_LIMIT.into()),
        PinField::Page | PinField::Host => None,
    }
}
