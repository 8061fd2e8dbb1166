//! Two-operand and one-operand integer arithmetic and logic.

use super::operand::{Destination, Source};
use crate::cpu::exception::Result;
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::platform::Platform;

/// A binary operation that stores its result in the first operand.
pub(crate) trait Binary {
    fn apply<T: Width>(a: T, b: T, flags: &mut u64) -> T;
}

/// A unary operation that updates its operand in place.
pub(crate) trait Unary {
    fn apply<T: Width>(a: T, flags: &mut u64) -> T;
}

macro_rules! binary {
    ($($name:ident $method:ident),*) => {$(
        pub(crate) struct $name;
        impl Binary for $name {
            #[inline(always)]
            fn apply<T: Width>(a: T, b: T, flags: &mut u64) -> T {
                a.$method(b, flags)
            }
        }
    )*};
}
binary!(Add add, Adc adc, Sub sub, Sbb sbb, And and, Or or, Xor xor);

macro_rules! unary {
    ($($name:ident $method:ident),*) => {$(
        pub(crate) struct $name;
        impl Unary for $name {
            #[inline(always)]
            fn apply<T: Width>(a: T, flags: &mut u64) -> T {
                a.$method(flags)
            }
        }
    )*};
}
unary!(Inc inc, Dec dec, Neg neg);

pub(crate) struct Not;
impl Unary for Not {
    #[inline(always)]
    fn apply<T: Width>(a: T, _: &mut u64) -> T {
        a.not()
    }
}

pub(crate) fn binary<T: Width, O: Binary, D: Destination, S: Source>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let b: T = S::get(cpu, p, op)?;
    D::modify(cpu, p, op, |a, flags| O::apply(a, b, flags))
}

/// CMP and TEST. Sets the flags and discards the result.
pub(crate) fn compare<T: Width, O: Binary, D: Source, S: Source>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let a: T = D::get(cpu, p, op)?;
    let b: T = S::get(cpu, p, op)?;
    O::apply(a, b, &mut cpu.flags);
    Ok(())
}

pub(crate) fn unary<T: Width, O: Unary, D: Destination>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    D::modify(cpu, p, op, |a: T, flags| O::apply(a, flags))
}

/// ADCX if `CARRY` is set, otherwise ADOX. ADCX uses CF as its carry and ADOX uses OF. No other
/// flag changes.
pub(crate) fn add_one_flag<T: Width, S: Source, const CARRY: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let flag = if CARRY {
        crate::host::flags::CF
    } else {
        crate::host::flags::OF
    };
    let b: T = S::get(cpu, p, op)?;
    let a: T = cpu.reg(op.r0);
    // Run ADC on a scratch flags word, with the selected flag as its carry.
    let mut flags = u64::from(cpu.flags & flag != 0);
    let sum = a.adc(b, &mut flags);
    cpu.set_reg(op.r0, sum);
    cpu.flags &= !flag;
    if flags & crate::host::flags::CF != 0 {
        cpu.flags |= flag;
    }
    Ok(())
}

/// CMPXCHG with a memory destination. Memory is written even if the comparison fails.
pub(crate) fn cmpxchg_mem<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let accumulator: T = cpu.reg(0);
    let new: T = cpu.reg(op.r1);
    let mut found = accumulator;
    cpu.modify(p, op.segment, cpu.offset(op), |old: T, flags| {
        accumulator.sub(old, flags);
        found = old;
        if old == accumulator { new } else { old }
    })?;
    if found != accumulator {
        cpu.set_reg(0, found);
    }
    Ok(())
}

/// CMPXCHG with a register destination. If the comparison fails, the destination is not written, so
/// its upper half is preserved.
pub(crate) fn cmpxchg_reg<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    let (accumulator, found): (T, T) = (cpu.reg(0), cpu.reg(op.r0));
    accumulator.sub(found, &mut cpu.flags);
    if found == accumulator {
        let new: T = cpu.reg(op.r1);
        cpu.set_reg(op.r0, new);
    } else {
        cpu.set_reg(0, found);
    }
    Ok(())
}

/// XADD.
pub(crate) fn xadd<T: Width, D: Destination>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let addend: T = cpu.reg(op.r1);
    let mut found = addend;
    let mut sum = addend;
    D::modify(cpu, p, op, |old: T, flags| {
        found = old;
        sum = old.add(addend, flags);
        sum
    })?;
    cpu.set_reg(op.r1, found);
    // If both operands are the same register, it must end up holding the sum.
    if op.r0 == op.r1 && !op.has_memory {
        cpu.set_reg(op.r0, sum);
    }
    Ok(())
}

/// CMPXCHG8B (`T` = u32) and CMPXCHG16B (`T` = u64).
pub(crate) fn cmpxchg_pair<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let offset = cpu.offset(op);
    let linear = cpu.linear(
        op.segment,
        offset,
        T::BYTES * 2,
        crate::memory::target::Kind::Write,
    )?;
    // CMPXCHG16B requires an aligned operand even without alignment checking.
    if T::BYTES == 8 && linear % 16 != 0 {
        return Err(crate::cpu::exception::GP0);
    }
    cpu.probe(
        linear,
        T::BYTES * 2,
        crate::memory::target::Kind::Write,
        op.segment,
    )?;
    let len = T::BYTES * 2;
    let (found, equal) = loop {
        let mut old = [0; 16];
        cpu.read_bytes(p, linear, op.segment, &mut old[..len])?;
        let found = (T::from_bytes(&old), T::from_bytes(&old[T::BYTES..]));
        let equal = found == (cpu.reg(0), cpu.reg(2));
        // A failed comparison writes the old value back, as hardware does.
        let mut new = old;
        if equal {
            cpu.reg::<T>(3).to_bytes(&mut new);
            cpu.reg::<T>(1).to_bytes(&mut new[T::BYTES..]);
        }
        if cpu.replace_bytes(p, linear, op.segment, &old[..len], &new[..len])? {
            break (found, equal);
        }
    };
    cpu.flags &= !crate::host::flags::ZF;
    if equal {
        cpu.flags |= crate::host::flags::ZF;
    } else {
        cpu.set_reg(0, found.0);
        cpu.set_reg(2, found.1);
    }
    Ok(())
}
