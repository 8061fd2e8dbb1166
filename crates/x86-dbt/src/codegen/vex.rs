//! Classifies VEX-encoded instructions for the translator.

use crate::host::{NativeMemory, NativeOp, Vex};
use iced_x86::{Instruction, Mnemonic};

use super::classify::{Class, Passthrough, Registers, is_gpr};
use super::emit::is_spilled;
use super::forms::gpr_number;
use super::unit::Mode;

/// Classifies a VEX-encoded instruction. It is only translated in 64-bit code. Other code might be
/// running in real or virtual-8086 mode, where VEX is invalid.
pub(super) fn vex_class(i: &Instruction, native: Option<&NativeOp>, mode: Mode) -> Class {
    let Some(native) = native.filter(|_| !mode.is_16_or_32_bit()) else {
        return Class::Interpret;
    };
    let is_kept = native.is_kept_with_vex() || i.mnemonic() == Mnemonic::Vstmxcsr;
    let registers = match native.vex {
        Some(Vex::General) => Registers::General,
        Some(Vex::Vector) if mode.has_native_fp() && is_kept => Registers::Ymm,
        _ => return Class::Interpret,
    };
    let (span, writes_memory) = match native.memory {
        NativeMemory::None => (0, false),
        NativeMemory::Read(span) => (span, false),
        NativeMemory::Write(span) => (span, true),
        NativeMemory::Masked(_) | NativeMemory::Touch => return Class::Interpret,
    };
    if has_too_many_spilled(i, if span == 0 { 2 } else { 1 }) {
        return Class::Interpret;
    }
    Class::Passthrough(Passthrough {
        span,
        writes_memory,
        aligned: native.alignment > 1,
        registers,
    })
}

/// Returns whether the operands of `i` include more than `free` distinct spilled registers.
fn has_too_many_spilled(i: &Instruction, free: usize) -> bool {
    let operands = (0..i.op_count()).filter(|&n| is_gpr(i, n));
    let mut numbers: Vec<_> = operands.map(|n| gpr_number(i.op_register(n))).collect();
    numbers.retain(|&number| is_spilled(number));
    numbers.sort_unstable();
    numbers.dedup();
    numbers.len() > free
}
