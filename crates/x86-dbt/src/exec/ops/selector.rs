//! Descriptor lookup and validation, and the instructions that load or query segments.

use super::operand::Source;
use crate::cpu::Mode;
use crate::cpu::exception::{Exception, GP0, Result, gp, np, ss};
use crate::cpu::segment::{ACCESSED, CS, DS, Descriptor, ES, FS, GS, PRESENT, SS, Segment};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_SHADOW, EVENT_SHADOW_DEBUG};
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::platform::Platform;

/// Converts a selector to an error code by clearing its RPL.
pub(crate) const fn selector_error_code(selector: u16) -> u16 {
    selector & !3
}

pub(crate) const fn is_null(selector: u16) -> bool {
    selector & !3 == 0
}

pub(crate) const fn rpl(selector: u16) -> u8 {
    (selector & 3) as u8
}

impl Cpu {
    /// Reads the descriptor for `selector`. If it lies outside the descriptor table, returns the
    /// exception that `fault` constructs.
    pub(crate) fn descriptor(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
        fault: fn(u16) -> Exception,
    ) -> Result<Descriptor> {
        let at = self
            .descriptor_address(selector, 8)
            .ok_or_else(|| fault(selector_error_code(selector)))?;
        Ok(Descriptor(self.read_system(p, at)?))
    }

    /// Returns the linear address of the descriptor, if all `len` bytes of it are in the table.
    pub(crate) fn descriptor_address(&self, selector: u16, len: u64) -> Option<u64> {
        // Bit 2 of a selector, TI, selects the LDT.
        let (base, limit) = if selector & 4 == 0 {
            (self.system.gdtr.base, u64::from(self.system.gdtr.limit))
        } else if self.system.ldtr.has(PRESENT) && !is_null(self.system.ldtr.selector) {
            (self.system.ldtr.base, u64::from(self.system.ldtr.limit))
        } else {
            return None;
        };
        let offset = u64::from(selector & !7);
        (offset + len - 1 <= limit).then(|| base.wrapping_add(offset))
    }

    /// Sets the accessed bit of a code or data descriptor in memory, unless it is already set.
    pub(crate) fn mark_accessed(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
        descriptor: &mut Descriptor,
    ) -> Result {
        if descriptor.attributes() & ACCESSED == 0 {
            descriptor.0 |= u64::from(ACCESSED) << 40;
            if let Some(at) = self.descriptor_address(selector, 8) {
                // Write only the access byte, not the entire descriptor.
                self.write_system(p, at + 5, (descriptor.0 >> 40) as u8)?;
            }
        }
        Ok(())
    }

    /// MOV or POP to ES, SS, DS, FS or GS.
    pub(crate) fn load_segment(
        &mut self,
        p: &mut dyn Platform,
        number: u8,
        selector: u16,
    ) -> Result {
        let segment = match self.derived.mode {
            Mode::Real => self.real_segment(number, selector),
            Mode::V86 => v86_segment(selector),
            _ if number == SS => self.checked_stack_segment(p, selector)?,
            // Loading a null selector into a data segment register is legal.
            _ if is_null(selector) => Segment {
                selector,
                ..Segment::default()
            },
            _ => self.checked_data_segment(p, selector)?,
        };
        self.set_segment(number, segment);
        Ok(())
    }

    /// Returns the result of loading `selector` in real mode. Only the selector and base change.
    /// The limit and attributes are preserved, which makes "unreal mode" possible.
    pub(crate) fn real_segment(&self, number: u8, selector: u16) -> Segment {
        Segment {
            selector,
            base: u64::from(selector) << 4,
            ..self.system.seg[usize::from(number)]
        }
    }

    pub(crate) fn set_segment(&mut self, number: u8, segment: Segment) {
        self.system.seg[usize::from(number)] = segment;
        if number == CS || number == SS {
            self.mode_changed();
        } else {
            self.segments_changed();
        }
    }

    /// Reads and validates the descriptor for a load of SS. Intel SDM volume 2, MOV.
    fn checked_stack_segment(&mut self, p: &mut dyn Platform, selector: u16) -> Result<Segment> {
        if is_null(selector) {
            if self.derived.mode == Mode::Long64 && self.cpl < 3 && rpl(selector) == self.cpl {
                return Ok(null_stack(selector));
            }
            return Err(GP0);
        }
        let mut descriptor = self.descriptor(p, selector, gp)?;
        let segment = descriptor.segment(selector);
        if rpl(selector) != self.cpl || !segment.is_writable() || segment.dpl() != self.cpl {
            return Err(gp(selector_error_code(selector)));
        }
        if !descriptor.is_present() {
            return Err(ss(selector_error_code(selector)));
        }
        self.mark_accessed(p, selector, &mut descriptor)?;
        Ok(descriptor.segment(selector))
    }

    fn checked_data_segment(&mut self, p: &mut dyn Platform, selector: u16) -> Result<Segment> {
        let mut descriptor = self.descriptor(p, selector, gp)?;
        let segment = descriptor.segment(selector);
        let privileged = !segment.is_conforming() && segment.dpl() < self.cpl.max(rpl(selector));
        if !segment.is_readable() || privileged {
            return Err(gp(selector_error_code(selector)));
        }
        if !descriptor.is_present() {
            return Err(np(selector_error_code(selector)));
        }
        self.mark_accessed(p, selector, &mut descriptor)?;
        Ok(descriptor.segment(selector))
    }

    /// Nulls the data segment registers that are inaccessible after a return to an outer ring.
    /// Selectors that were already null have their RPL cleared.
    pub(crate) fn null_privileged_segments(&mut self) {
        for number in [ES, DS, FS, GS] {
            let segment = self.system.seg[usize::from(number)];
            if !segment.is_conforming() && segment.dpl() < self.cpl {
                self.system.seg[usize::from(number)] = Segment {
                    base: segment.base,
                    ..Segment::default()
                };
            }
        }
        self.segments_changed();
    }
}

/// Returns a null stack segment, which rings 0 to 2 may use in 64-bit mode.
pub(crate) fn null_stack(selector: u16) -> Segment {
    let dpl = u16::from(rpl(selector)) << crate::cpu::segment::DPL_SHIFT;
    Segment {
        selector,
        attributes: dpl,
        ..Segment::default()
    }
}

/// Returns the segment that `selector` denotes in virtual-8086 mode. Intel SDM volume 3, 21.2.1.
pub(crate) fn v86_segment(selector: u16) -> Segment {
    let dpl3 = 3 << crate::cpu::segment::DPL_SHIFT;
    let real = Segment::real(selector);
    Segment {
        attributes: real.attributes | dpl3,
        ..real
    }
}

/// MOV Sreg, r/m16; the register is `op.r0`.
pub(crate) fn mov_to_segment<S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let selector: u16 = S::get(cpu, p, op)?;
    cpu.load_segment(p, op.r0, selector)?;
    // Inhibit interrupts and #DB for one instruction, so that the guest can load rSP too.
    if op.r0 == SS {
        cpu.events |= EVENT_BREAK | EVENT_SHADOW | EVENT_SHADOW_DEBUG;
    }
    Ok(())
}

/// MOV r, Sreg. The selector is zero-extended to the operand size.
pub(crate) fn mov_from_segment<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    let selector = cpu.system.seg[usize::from(op.r1)].selector;
    cpu.set_reg(op.r0, T::from_u64(u64::from(selector)));
    Ok(())
}

/// MOV m16, Sreg.
pub(crate) fn store_segment(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let selector = cpu.system.seg[usize::from(op.r1)].selector;
    cpu.write(p, op.segment, cpu.offset(op), selector)
}

/// LES, LDS, LSS, LFS, LGS; the segment register is `op.r2`.
pub(crate) fn load_far_pointer<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let offset = cpu.offset(op);
    let value: T = cpu.read(p, op.segment, offset)?;
    let selector: u16 = cpu.read(
        p,
        op.segment,
        offset.wrapping_add(T::BYTES as u64) & op.address_mask(),
    )?;
    cpu.load_segment(p, op.r2, selector)?;
    cpu.set_reg(op.r0, value);
    Ok(())
}

/// The property of a segment that VERR, VERW, LAR or LSL queries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Query {
    Read,
    Write,
    AccessRights,
    Limit,
}

impl Cpu {
    /// Returns the descriptor for `selector` if `query` is permitted at the current privilege
    /// level. Otherwise returns `None`, and the caller clears ZF. Intel SDM volume 2, LAR, LSL,
    /// VERR/VERW.
    fn query(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
        query: Query,
    ) -> Result<Option<Descriptor>> {
        if is_null(selector) {
            return Ok(None);
        }
        let Some(at) = self.descriptor_address(selector, 8) else {
            return Ok(None);
        };
        let descriptor = Descriptor(self.read_system(p, at)?);
        let segment = descriptor.segment(selector);
        let visible = segment.is_conforming() || segment.dpl() >= self.cpl.max(rpl(selector));
        let allowed = match query {
            Query::Read => visible && segment.is_readable(),
            Query::Write => visible && segment.is_writable(),
            Query::AccessRights => {
                visible
                    && (!descriptor.is_system() || self.is_queryable_type(descriptor.kind(), false))
            }
            Query::Limit => {
                visible
                    && (!descriptor.is_system() || self.is_queryable_type(descriptor.kind(), true))
            }
        };
        Ok(allowed.then_some(descriptor))
    }

    /// Returns whether LAR, or LSL if `limit` is set, accepts a system descriptor of type `kind`.
    /// Intel SDM volume 2, tables 3-52 and 3-54.
    fn is_queryable_type(&self, kind: u8, limit: bool) -> bool {
        match kind {
            // LDT, and available or busy 32- or 64-bit TSS.
            2 | 9 | 11 => true,
            // Available or busy 16-bit TSS.
            1 | 3 => !self.is_long(),
            // Gates have access rights but no limit.
            12 => !limit,
            4 | 5 => !limit && !self.is_long(),
            _ => false,
        }
    }

    fn set_zf(&mut self, on: bool) {
        self.flags &= !crate::host::flags::ZF;
        self.flags |= if on { crate::host::flags::ZF } else { 0 };
    }
}

/// VERR, or VERW if `WRITE` is set.
pub(crate) fn verify<S: Source, const WRITE: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    require_protected(cpu)?;
    let selector: u16 = S::get(cpu, p, op)?;
    let query = if WRITE { Query::Write } else { Query::Read };
    let found = cpu.query(p, selector, query)?;
    cpu.set_zf(found.is_some());
    Ok(())
}

/// LAR, or LSL if `LIMIT` is set.
pub(crate) fn load_rights<T: Width, S: Source, const LIMIT: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    require_protected(cpu)?;
    let selector: u16 = S::get(cpu, p, op)?;
    let query = if LIMIT {
        Query::Limit
    } else {
        Query::AccessRights
    };
    let found = cpu.query(p, selector, query)?;
    if let Some(descriptor) = found {
        let value = if LIMIT {
            u64::from(descriptor.limit())
        } else {
            (descriptor.0 >> 32) & 0x00ff_ff00
        };
        cpu.set_reg(op.r0, T::from_u64(value));
    }
    cpu.set_zf(found.is_some());
    Ok(())
}

/// ARPL.
pub(crate) fn arpl<D: super::operand::Destination>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    require_protected(cpu)?;
    let required = cpu.reg::<u16>(op.r1) & 3;
    let found: u16 = D::get(cpu, p, op)?;
    let raise = found & 3 < required;
    if raise {
        D::set(cpu, p, op, found & !3 | required)?;
    }
    cpu.set_zf(raise);
    Ok(())
}

/// Raises #UD in real and virtual-8086 mode.
pub(crate) fn require_protected(cpu: &Cpu) -> Result {
    if cpu.is_protected() {
        Ok(())
    } else {
        Err(crate::cpu::exception::UD)
    }
}
