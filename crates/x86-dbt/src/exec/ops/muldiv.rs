//! Multiplication and division.

use super::operand::{HIGH_BYTE, Source};
use crate::cpu::exception::{DE, Result};
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::platform::Platform;

/// MUL, or one-operand IMUL if `SIGNED` is set.
pub(crate) fn multiply<T: Width, S: Source, const SIGNED: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let b: T = S::get(cpu, p, op)?;
    let a: T = cpu.reg(0);
    let (low, high) = if SIGNED {
        a.imul(b, &mut cpu.flags)
    } else {
        a.mul(b, &mut cpu.flags)
    };
    cpu.set_reg(0, low);
    cpu.set_reg(high_half::<T>(), high);
    Ok(())
}

/// IMUL r, r/m.
pub(crate) fn imul2<T: Width, S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let b: T = S::get(cpu, p, op)?;
    let a: T = cpu.reg(op.r0);
    let (low, _) = a.imul(b, &mut cpu.flags);
    cpu.set_reg(op.r0, low);
    Ok(())
}

/// IMUL r, r/m, imm.
pub(crate) fn imul3<T: Width, S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let a: T = S::get(cpu, p, op)?;
    let (low, _) = a.imul(T::from_u64(op.immediate), &mut cpu.flags);
    cpu.set_reg(op.r0, low);
    Ok(())
}

/// DIV, or IDIV if `SIGNED` is set. The flags are architecturally undefined, and are left
/// unchanged.
pub(crate) fn divide<T: Width, S: Source, const SIGNED: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let divisor: T = S::get(cpu, p, op)?;
    let (low, high): (T, T) = (cpu.reg(0), cpu.reg(high_half::<T>()));
    let result = if SIGNED {
        low.idiv(high, divisor)
    } else {
        low.div(high, divisor)
    };
    let (quotient, remainder) = result.ok_or(DE)?;
    cpu.set_reg(0, quotient);
    cpu.set_reg(high_half::<T>(), remainder);
    Ok(())
}

/// Returns the register that holds the high half of a product or dividend. This is AH for byte
/// operands, and rDX otherwise.
const fn high_half<T: Width>() -> u8 {
    if T::BYTES == 1 { HIGH_BYTE } else { 2 }
}
