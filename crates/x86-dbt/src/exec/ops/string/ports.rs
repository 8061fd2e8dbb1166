//! INS and OUTS.

use super::{DI, SI, StringInstruction};
use crate::cpu::exception::Result;
use crate::cpu::segment::ES;
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::exec::svm::PortAccess;
use crate::host::alu::Width;
use crate::host::flags::DF;
use crate::memory::layout::Bank;
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;
use crate::memory::target::{Kind, Target};
use crate::platform::Platform;

/// A buffer within one page of RAM that is transferred in a single port access.
struct Elements {
    host: HostPage,
    linear: u64,
    gpa: u64,
    count: u64,
    /// Total size of the elements in bytes.
    length: usize,
}

impl Elements {
    /// Checks the buffer against the watchpoints. Call this only after the transfer has completed,
    /// because a deferred port read has not touched memory yet.
    fn check_watchpoints(&self, cpu: &mut Cpu, kind: Kind) {
        let Self { host, gpa, .. } = *self;
        let targets = [Some(Target::Ram { host, gpa }), None];
        cpu.check_watchpoints(targets, self.linear, self.length, kind);
    }
}

impl Cpu {
    /// Returns a buffer of up to `count` elements that REP INS or REP OUTS can transfer in one port
    /// access. Returns `None` if the elements must be transferred individually, for example because
    /// of a fault.
    fn elements_for_port<T: Width>(
        &mut self,
        p: &mut dyn Platform,
        op: &Op,
        access: PortAccess,
        count: u64,
    ) -> Result<Option<Elements>> {
        if !p.takes_strings() || !access.is_read && !p.takes_string_writes() {
            return Ok(None);
        }
        let (register, segment, kind) = match access.is_read {
            true => (DI, ES, Kind::Write),
            false => (SI, op.segment, Kind::Read),
        };
        let offset = self.address_register(register, op);
        let is_plain = self.flags & DF == 0 && self.derived.bank != Bank::Slow;
        let first = self.linear(segment, offset, T::BYTES, kind).ok();
        let Some(linear) = first.filter(|_| is_plain) else {
            return Ok(None);
        };
        let count = ((PAGE - linear % PAGE) / T::BYTES as u64).min(count);
        let length = (count * T::BYTES as u64) as usize;
        // All elements must lie within the segment, and the address register must not wrap.
        let is_inside = length > 0
            && length as u64 - 1 <= op.address_mask() - offset
            && self.linear(segment, offset, length, kind).is_ok();
        if !is_inside {
            return Ok(None);
        }
        let targets = self.try_operand_targets(linear, length, kind, segment);
        let Ok([Some(Target::Ram { host, gpa }), None]) = targets else {
            return Ok(None);
        };
        self.check_port(p, access.port, T::BYTES)?;
        self.intercept_port(access.into_string_io(), op)?;
        self.begin_port_access(p, access.port, T::BYTES);
        Ok(Some(Elements {
            host,
            linear,
            gpa,
            count,
            length,
        }))
    }

    /// Returns the linear address of the next element of INS or OUTS, which a VM exit reports.
    pub(crate) fn string_io_address(&self, access: PortAccess, op: &Op) -> u64 {
        let (segment, register) = if access.is_read {
            (ES, DI)
        } else {
            (op.segment, SI)
        };
        self.unchecked_linear(segment, self.address_register(register, op))
    }
}

pub(super) struct Ins;
impl StringInstruction for Ins {
    fn step<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result<bool> {
        let port: u16 = cpu.reg(2);
        cpu.check_port(p, port, T::BYTES)?;
        cpu.intercept_port(PortAccess::read(port, T::BYTES).into_string_io(), op)?;
        // Check that the destination is writable first, because the device read cannot be undone.
        let linear = cpu.linear(ES, cpu.address_register(DI, op), T::BYTES, Kind::Write)?;
        cpu.probe(linear, T::BYTES, Kind::Write, ES)?;
        let value: T = cpu.port_in(p, port)?;
        cpu.store_linear(p, linear, ES, value)?;
        cpu.advance::<T>(DI, op, 1);
        Ok(true)
    }

    fn bulk_port_io<T: Width>(
        cpu: &mut Cpu,
        p: &mut dyn Platform,
        op: &Op,
        count: u64,
    ) -> Result<u64> {
        let access = PortAccess::read(cpu.reg(2), T::BYTES);
        let Some(elements) = cpu.elements_for_port::<T>(p, op, access, count)? else {
            return Ok(0);
        };
        let mut data = [0xff; PAGE as usize];
        let data = &mut data[..elements.length];
        p.port_read_string(access.port, T::BYTES, data);
        cpu.check_io_pending(p)?;
        elements.host.write(elements.gpa % PAGE, data);
        cpu.code_written(elements.gpa, data.len() as u64);
        elements.check_watchpoints(cpu, Kind::Write);
        cpu.advance::<T>(DI, op, elements.count);
        Ok(elements.count)
    }
}

pub(super) struct Outs;
impl StringInstruction for Outs {
    fn step<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result<bool> {
        let port: u16 = cpu.reg(2);
        cpu.check_port(p, port, T::BYTES)?;
        cpu.intercept_port(PortAccess::write(port, T::BYTES).into_string_io(), op)?;
        let value: T = cpu.read(p, op.segment, cpu.address_register(SI, op))?;
        cpu.port_out(p, port, value)?;
        cpu.advance::<T>(SI, op, 1);
        Ok(true)
    }

    fn bulk_port_io<T: Width>(
        cpu: &mut Cpu,
        p: &mut dyn Platform,
        op: &Op,
        count: u64,
    ) -> Result<u64> {
        let access = PortAccess::write(cpu.reg(2), T::BYTES);
        let Some(elements) = cpu.elements_for_port::<T>(p, op, access, count)? else {
            return Ok(0);
        };
        let mut data = [0; PAGE as usize];
        let data = &mut data[..elements.length];
        elements.host.read(elements.gpa % PAGE, data);
        p.port_write_string(access.port, T::BYTES, data);
        elements.check_watchpoints(cpu, Kind::Read);
        cpu.advance::<T>(SI, op, elements.count);
        Ok(elements.count)
    }
}
