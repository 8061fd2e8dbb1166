//! Decodes guest code into [`Op`]s with `iced-x86`, and selects a handler specialized for each
//! instruction's operands.

/// Instantiates the handler `f` for `u8`, `u16`, `u32` or `u64`, depending on the operand size in
/// bytes.
macro_rules! sized {
    ($size:expr, $f:path $(, $($generic:tt),*)?) => { sized!(@ $size, $f, [$($($generic),*)?]) };
    (@ $size:expr, $f:path, [$($generic:tt),*]) => {
        match $size {
            1 => { use $f as f; f::<u8 $(, $generic)*> as Handler }
            2 => { use $f as f; f::<u16 $(, $generic)*> as Handler }
            4 => { use $f as f; f::<u32 $(, $generic)*> as Handler }
            _ => { use $f as f; f::<u64 $(, $generic)*> as Handler }
        }
    };
}

/// Like `sized`, for operand sizes of at least 2 bytes.
macro_rules! wide {
    ($size:expr, $f:path $(, $($generic:tt),*)?) => { wide!(@ $size, $f, [$($($generic),*)?]) };
    (@ $size:expr, $f:path, [$($generic:tt),*]) => {
        match $size {
            2 => { use $f as f; f::<u16 $(, $generic)*> as Handler }
            4 => { use $f as f; f::<u32 $(, $generic)*> as Handler }
            _ => { use $f as f; f::<u64 $(, $generic)*> as Handler }
        }
    };
}

/// Selects a handler that has only one operand size.
macro_rules! fixed {
    ($size:expr, $f:path $(, $($generic:tt),*)?) => { fixed!(@ $f, [$($($generic),*)?]) };
    (@ $f:path, [$($generic:tt),*]) => {{ use $f as f; f::<$($generic),*> as Handler }};
}

/// Selects the register or memory variant of a handler, depending on the kind of operand `n`.
macro_rules! read_either {
    ($i:expr, $n:expr, $register:ident, $kind:ident, $size:expr, $f:path $(, $generic:tt)*) => {
        if $i.op_kind($n) == OpKind::Memory {
            $kind!($size, $f, Mem $(, $generic)*)
        } else {
            $kind!($size, $f, $register $(, $generic)*)
        }
    };
}

mod families;
mod operands;
mod table;
mod vendor;

use std::rc::Rc;

use crate::host::{NativeUnit, x87_opcode};
use iced_x86::{
    Code, Decoder, DecoderError, DecoderOptions, EncodingKind, FlowControl, Instruction, Register,
};

use super::block::INSTRUCTION_MAX;
use super::op::{Handler, Op, falls_through};
use super::ops::operand::R0;
use super::ops::{data, interrupt, simd, vector};
use crate::cpu::cpuid::Vendor;

use operands::{number, operands};
use table::integer;
pub(crate) use vendor::decoder;

/// Decodes `bytes`, located at `linear`, until `ops` has `max_ops` entries or an instruction cannot
/// fall through. Returns `false` if the bytes ran out first. Without `native`, x87 and vector
/// instructions decode as #UD. In 64-bit code the result does not depend on `linear`.
pub(crate) fn block(
    bytes: &[u8],
    linear: u64,
    (code_bits, vendor): (u8, Vendor),
    (max_ops, ends_at_branches): (usize, bool),
    mut native: Option<&mut NativeUnit>,
    ops: &mut Vec<Op>,
) -> bool {
    let mut decoder = decoder(bytes, linear, code_bits.into(), vendor);
    let mut instruction = Instruction::default();
    while ops.len() < max_ops && decoder.can_decode() {
        let start = decoder.position();
        decoder.decode_out(&mut instruction);
        if decoder.last_error() == DecoderError::NoMoreBytes {
            return false;
        }
        let encoding = &bytes[start..decoder.position()];
        let mut op = lower(
            &instruction,
            encoding,
            (code_bits, vendor),
            native.as_deref_mut(),
        );
        op.start = start as u16;
        ops.push(op);
        let is_branch = instruction.flow_control() != FlowControl::Next;
        if !falls_through(&instruction) || ends_at_branches && is_branch {
            return true;
        }
    }
    ops.len() == max_ops
}

/// Returns an instruction that raises #UD.
pub(crate) fn undefined() -> Op {
    operands(&Instruction::default(), 64)
}

pub(super) fn lower(
    i: &Instruction,
    bytes: &[u8],
    (code_bits, vendor): (u8, Vendor),
    native: Option<&mut NativeUnit>,
) -> Op {
    let mut op = operands(i, code_bits);
    if is_too_long(i, bytes, code_bits) {
        op.handler = interrupt::too_long;
        return op;
    }
    if i.code() == Code::Pause && is_extended_pause(bytes) {
        return exchange_with_r8(op, bytes);
    }
    if vendor == Vendor::Amd
        && let Some(handler) = vendor::amd_handler(i, bytes, &op)
    {
        return Op { handler, ..op };
    }
    op.handler = integer(i, &mut op)
        .or_else(|| is_hint(bytes).then_some(data::nop as Handler))
        .or_else(|| vector::handler(i, &mut op))
        .or_else(|| Some(native_handler(i, bytes, &mut op, native?)))
        .unwrap_or(interrupt::ud);
    op
}

/// Returns whether an instruction exceeds 15 bytes. The decoder does not distinguish this case from
/// an undefined opcode. An overlong instruction must start with redundant prefixes, so this
/// function strips them and decodes it again.
pub(super) fn is_too_long(i: &Instruction, bytes: &[u8], code_bits: u8) -> bool {
    const SKIPPED_PREFIX_BYTES: usize = 4;
    i.is_invalid() && bytes.len() == INSTRUCTION_MAX && {
        let mut shorter = [0; INSTRUCTION_MAX];
        shorter[..INSTRUCTION_MAX - SKIPPED_PREFIX_BYTES]
            .copy_from_slice(&bytes[SKIPPED_PREFIX_BYTES..]);
        let bits = u32::from(code_bits);
        let mut decoder = Decoder::new(bits, &shorter, DecoderOptions::NONE);
        !decoder.decode().is_invalid()
    }
}

/// Returns whether a valid instruction is a prefetch or one of the reserved NOPs 0F 18 to 0F 1F.
/// This checks the raw bytes, because the decoder reports some of these NOPs as instructions of
/// later extensions, such as CET and CLDEMOTE.
fn is_hint(bytes: &[u8]) -> bool {
    let is_prefix = |byte: &&u8| matches!(byte, 0x26 | 0x2e | 0x36 | 0x3e | 0x40..=0x4f | 0x64..=0x67 | 0xf2 | 0xf3);
    let prefixes = bytes.iter().take_while(is_prefix).count();
    matches!(bytes[prefixes..], [0x0f, 0x0d | 0x18..=0x1f, ..])
}

/// F3 90 with REX.B is XCHG with R8, which the decoder reports as PAUSE.
fn is_extended_pause(bytes: &[u8]) -> bool {
    matches!(bytes, [.., rex, 0x90] if rex & 0xf1 == 0x41)
}

fn exchange_with_r8(mut op: Op, bytes: &[u8]) -> Op {
    let wide = bytes[bytes.len() - 2] & 8 != 0;
    op.size = if wide {
        8
    } else if bytes.contains(&0x66) {
        2
    } else {
        4
    };
    op.r0 = 8;
    op.handler = wide!(op.size, data::xchg, R0);
    op
}

/// Returns the handler for an x87, MMX, SSE or VEX-encoded instruction. Any other instruction gets
/// the #UD handler.
fn native_handler(i: &Instruction, bytes: &[u8], op: &mut Op, unit: &mut NativeUnit) -> Handler {
    let native = match i.encoding() {
        EncodingKind::VEX => unit.prepare_vex(i),
        _ => unit.prepare(i).ok(),
    };
    let Some(native) = native else {
        return interrupt::ud;
    };
    let register = |register: Option<Register>| register.map_or(0, number);
    op.r0 = register(native.gpr_in[0]);
    op.r1 = register(native.gpr_in[1]);
    op.r2 = register(native.gpr_out);
    op.size = native.gpr_out.map_or(0, |register| register.size() as u8);
    op.immediate = u64::from(x87_opcode(bytes));
    op.native = Some(Rc::new(native));
    simd::native
}
