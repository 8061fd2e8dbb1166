//! Marker types for register, immediate and memory operands. Handlers are generic over them.

use crate::cpu::exception::Result;
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::platform::Platform;

/// Flag in a register number that selects AH, CH, DH or BH.
pub(crate) const HIGH_BYTE: u8 = 0x10;

impl Cpu {
    #[inline(always)]
    pub(crate) fn reg<T: Width>(&self, number: u8) -> T {
        if T::BYTES == 1 && number & HIGH_BYTE != 0 {
            return T::from_u64(self.regs[usize::from(number & 3)] >> 8);
        }
        T::from_u64(self.regs[usize::from(number & 31)])
    }

    #[inline(always)]
    pub(crate) fn set_reg<T: Width>(&mut self, number: u8, value: T) {
        let value = value.to_u64();
        match T::BYTES {
            1 if number & HIGH_BYTE != 0 => {
                let register = &mut self.regs[usize::from(number & 3)];
                *register = (*register & !0xff00) | (value << 8);
            }
            1 => {
                let register = &mut self.regs[usize::from(number & 15)];
                *register = (*register & !0xff) | value;
            }
            2 => {
                let register = &mut self.regs[usize::from(number & 15)];
                *register = (*register & !0xffff) | value;
            }
            // A 32-bit result clears the upper half (Intel SDM volume 1, 3.4.1.1).
            _ => self.regs[usize::from(number & 15)] = value,
        }
    }

    /// Returns the offset of the instruction's memory operand in its segment.
    #[inline(always)]
    pub(crate) fn offset(&self, op: &Op) -> u64 {
        self.regs[usize::from(op.base & 31)]
            .wrapping_add(self.regs[usize::from(op.index & 31)] << (op.scale & 3))
            .wrapping_add(op.displacement)
            & op.address_mask()
    }

    /// Returns the linear address of `segment:offset`, without segment or canonical checks.
    pub(crate) fn unchecked_linear(&self, segment: u8, offset: u64) -> u64 {
        self.derived.base[usize::from(segment)].wrapping_add(offset) & self.derived.linear_mask
    }
}

/// The source of a value.
pub(crate) trait Source {
    fn get<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result<T>;
}

/// The destination of a value.
pub(crate) trait Destination: Source {
    fn set<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op, value: T) -> Result;
    /// Performs a read-modify-write. A memory operand is checked for write permission before it is
    /// read.
    fn modify<T: Width>(
        cpu: &mut Cpu,
        p: &mut dyn Platform,
        op: &Op,
        change: impl FnMut(T, &mut u64) -> T,
    ) -> Result;
}

/// Operand 0, when it is a register.
pub(crate) struct R0;
/// Operand 1, when it is a register.
pub(crate) struct R1;
/// The immediate.
pub(crate) struct Imm;
/// The memory operand.
pub(crate) struct Mem;

macro_rules! register {
    ($name:ident, $field:ident) => {
        impl Source for $name {
            #[inline(always)]
            fn get<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result<T> {
                Ok(cpu.reg(op.$field))
            }
        }
        impl Destination for $name {
            #[inline(always)]
            fn set<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op, value: T) -> Result {
                cpu.set_reg(op.$field, value);
                Ok(())
            }
            #[inline(always)]
            fn modify<T: Width>(
                cpu: &mut Cpu,
                _: &mut dyn Platform,
                op: &Op,
                mut change: impl FnMut(T, &mut u64) -> T,
            ) -> Result {
                let value = change(cpu.reg(op.$field), &mut cpu.flags);
                cpu.set_reg(op.$field, value);
                Ok(())
            }
        }
    };
}
register!(R0, r0);
register!(R1, r1);

impl Source for Imm {
    #[inline(always)]
    fn get<T: Width>(_: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result<T> {
        Ok(T::from_u64(op.immediate))
    }
}

impl Source for Mem {
    #[inline(always)]
    fn get<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result<T> {
        cpu.read(p, op.segment, cpu.offset(op))
    }
}

impl Destination for Mem {
    #[inline(always)]
    fn set<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op, value: T) -> Result {
        cpu.write(p, op.segment, cpu.offset(op), value)
    }
    #[inline(always)]
    fn modify<T: Width>(
        cpu: &mut Cpu,
        p: &mut dyn Platform,
        op: &Op,
        change: impl FnMut(T, &mut u64) -> T,
    ) -> Result {
        cpu.modify(p, op.segment, cpu.offset(op), change)
    }
}
