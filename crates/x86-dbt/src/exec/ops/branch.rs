//! Near transfers: JMP, Jcc, CALL, RET, LOOP.

use super::data::condition;
use super::operand::Source;
use super::stack::SP;
use crate::cpu::exception::{GP0, Result};
use crate::cpu::segment::{CS, SS};
use crate::exec::op::Op;
use crate::exec::{Call, Cpu};
use crate::host::alu::Width;
use crate::memory::target::Kind;
use crate::platform::Platform;

impl Cpu {
    /// Jumps to `target`. Raises #GP if it exceeds the CS limit or, in 64-bit mode, is not
    /// canonical.
    #[inline(always)]
    pub(crate) fn jump(&mut self, target: u64) -> Result {
        let allowed = if self.derived.code_bits == 64 {
            self.is_canonical(target)
        } else {
            target <= u64::from(self.system.seg[usize::from(CS)].limit)
        };
        if !allowed {
            return Err(GP0);
        }
        self.instruction.next_rip = target;
        Ok(())
    }

    #[inline(always)]
    fn relative<T: Width>(&self, op: &Op) -> u64 {
        T::from_u64(self.instruction.next_rip.wrapping_add(op.immediate)).to_u64()
    }
}

/// Relative JMP. The target is truncated to the operand size `T`.
pub(crate) fn jmp<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    cpu.jump(cpu.relative::<T>(op))
}

pub(crate) fn jcc<T: Width, const CODE: u8>(
    cpu: &mut Cpu,
    _: &mut dyn Platform,
    op: &Op,
) -> Result {
    if condition(CODE, cpu.flags) {
        cpu.jump(cpu.relative::<T>(op))
    } else {
        Ok(())
    }
}

pub(crate) fn jmp_indirect<T: Width, S: Source>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let target: T = S::get(cpu, p, op)?;
    cpu.jump(target.to_u64())
}

pub(crate) fn call<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let target = cpu.relative::<T>(op);
    call_to::<T>(cpu, p, target)?;
    cpu.run.call = Call::Direct;
    Ok(())
}

pub(crate) fn call_indirect<T: Width, S: Source>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let target: T = S::get(cpu, p, op)?;
    call_to::<T>(cpu, p, target.to_u64())?;
    // Outside 64-bit mode, translated code treats indirect calls like indirect jumps.
    if cpu.derived.code_bits == 64 {
        cpu.run.call = Call::Indirect;
    }
    Ok(())
}

#[inline(always)]
fn call_to<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, target: u64) -> Result {
    let return_address = cpu.instruction.next_rip;
    // A stack fault takes priority over an invalid target, and nothing may be pushed in either
    // case. So probe the stack, check the target, and only then push.
    let top = cpu.regs[usize::from(SP)].wrapping_sub(T::BYTES as u64) & cpu.derived.stack_mask;
    let linear = cpu.linear(SS, top, T::BYTES, Kind::Write)?;
    if cpu.writable_page(linear, T::BYTES).is_none() {
        cpu.probe(linear, T::BYTES, Kind::Write, SS)?;
    }
    cpu.jump(target)?;
    cpu.push(p, T::from_u64(return_address))
}

/// RET and RET imm16, whose immediate is added to rSP.
pub(crate) fn ret<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let target: T = cpu.peek(p, 0)?;
    cpu.jump(target.to_u64())?;
    cpu.set_stack_pointer(
        cpu.stack_pointer()
            .wrapping_add(T::BYTES as u64 + op.immediate),
    );
    Ok(())
}

/// Values for the `KIND` parameter of `loop_or_jcxz`.
pub(crate) const LOOP: u8 = 0;
pub(crate) const LOOPE: u8 = 1;
pub(crate) const LOOPNE: u8 = 2;
/// Jumps if the counter is zero, and does not decrement it.
pub(crate) const JCXZ: u8 = 3;

/// LOOP, LOOPE, LOOPNE and JCXZ. The address size selects CX, ECX or RCX as the counter. The target
/// is truncated to the operand size `T`.
pub(crate) fn loop_or_jcxz<T: Width, const KIND: u8>(
    cpu: &mut Cpu,
    _: &mut dyn Platform,
    op: &Op,
) -> Result {
    let counter = cpu.regs[1] & op.address_mask();
    let remaining = if KIND == JCXZ {
        counter
    } else {
        counter.wrapping_sub(1) & op.address_mask()
    };
    let zf = cpu.flags & crate::host::flags::ZF != 0;
    let taken = match KIND {
        LOOP => remaining != 0,
        LOOPE => remaining != 0 && zf,
        LOOPNE => remaining != 0 && !zf,
        _ => remaining == 0,
    };
    if taken {
        cpu.jump(cpu.relative::<T>(op))?;
    }
    if KIND != JCXZ {
        cpu.set_counter(op.address_mask(), remaining);
    }
    Ok(())
}

impl Cpu {
    /// Writes CX, ECX or RCX, as selected by `mask`.
    pub(crate) fn set_counter(&mut self, mask: u64, value: u64) {
        self.set_address_register(1, mask, value);
    }

    /// Writes register `number` with a width of 16, 32 or 64 bits, as selected by the address
    /// `mask`.
    pub(crate) fn set_address_register(&mut self, number: u8, mask: u64, value: u64) {
        match mask {
            0xffff => self.set_reg(number, value as u16),
            0xffff_ffff => self.set_reg(number, value as u32),
            _ => self.regs[usize::from(number)] = value,
        }
    }
}
