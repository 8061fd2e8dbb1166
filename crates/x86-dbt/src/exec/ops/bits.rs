//! Bit tests and bit scans.

use super::operand::{Destination, Source};
use crate::cpu::exception::Result;
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::host::flags::CF;
use crate::platform::Platform;

/// The change that BT, BTS, BTR and BTC make to the bit.
pub(crate) trait BitChange {
    const WRITES: bool = true;
    fn apply(word: u64, bit: u64) -> u64;
}
pub(crate) struct TestOnly;
impl BitChange for TestOnly {
    const WRITES: bool = false;
    fn apply(word: u64, _: u64) -> u64 {
        word
    }
}
pub(crate) struct Set;
impl BitChange for Set {
    fn apply(word: u64, bit: u64) -> u64 {
        word | bit
    }
}
pub(crate) struct Reset;
impl BitChange for Reset {
    fn apply(word: u64, bit: u64) -> u64 {
        word & !bit
    }
}
pub(crate) struct Complement;
impl BitChange for Complement {
    fn apply(word: u64, bit: u64) -> u64 {
        word ^ bit
    }
}

fn test_and_change<T: Width, O: BitChange>(word: T, index: u64, flags: &mut u64) -> T {
    let bit = 1 << (index & u64::from(T::BITS - 1));
    *flags &= !CF;
    if word.to_u64() & bit != 0 {
        *flags |= CF;
    }
    T::from_u64(O::apply(word.to_u64(), bit))
}

/// BT, BTS, BTR and BTC in the forms that take the bit index modulo the operand width.
pub(crate) fn bit<T: Width, O: BitChange, D: Destination, S: Source>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let index: T = S::get(cpu, p, op)?;
    if !O::WRITES {
        let word: T = D::get(cpu, p, op)?;
        test_and_change::<T, O>(word, index.to_u64(), &mut cpu.flags);
        return Ok(());
    }
    D::modify(cpu, p, op, |word: T, flags| {
        test_and_change::<T, O>(word, index.to_u64(), flags)
    })
}

/// BT, BTS, BTR and BTC with a memory operand and a register index. The index is signed and can
/// select a bit outside the operand.
pub(crate) fn bit_string<T: Width, O: BitChange>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let index = cpu.reg::<T>(op.r1).to_i64();
    // The arithmetic shift rounds down, so a negative index selects an earlier word.
    let words = (index >> T::BITS.trailing_zeros()).cast_unsigned();
    let offset = cpu
        .offset(op)
        .wrapping_add(words.wrapping_mul(T::BYTES as u64))
        & op.address_mask();
    let index = index.cast_unsigned();
    if !O::WRITES {
        let word: T = cpu.read(p, op.segment, offset)?;
        test_and_change::<T, O>(word, index, &mut cpu.flags);
        return Ok(());
    }
    cpu.modify(p, op.segment, offset, |word: T, flags| {
        test_and_change::<T, O>(word, index, flags)
    })
}

/// BSF, or BSR if `REVERSE` is set.
pub(crate) fn scan<T: Width, S: Source, const REVERSE: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let value: T = S::get(cpu, p, op)?;
    let old: T = cpu.reg(op.r0);
    let zero = value == T::default();
    let found = if REVERSE {
        value.bsr(old, &mut cpu.flags)
    } else {
        value.bsf(old, &mut cpu.flags)
    };
    // If the source is zero, the whole register is unchanged, including its upper half.
    if !zero {
        cpu.set_reg(op.r0, found);
    }
    Ok(())
}

/// TZCNT, LZCNT and POPCNT.
pub(crate) fn count<T: Width, S: Source>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
    count: fn(T, &mut u64) -> T,
) -> Result {
    let value: T = S::get(cpu, p, op)?;
    let counted = count(value, &mut cpu.flags);
    cpu.set_reg(op.r0, counted);
    Ok(())
}

pub(crate) fn tzcnt<T: Width, S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    count::<T, S>(cpu, p, op, T::tzcnt)
}
pub(crate) fn lzcnt<T: Width, S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    count::<T, S>(cpu, p, op, T::lzcnt)
}
pub(crate) fn popcnt<T: Width, S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    count::<T, S>(cpu, p, op, T::popcnt)
}
