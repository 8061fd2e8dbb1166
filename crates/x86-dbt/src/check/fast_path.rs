//! A fast path for the structural checks (level 1) of the most common instructions. It avoids the
//! cache misses that the decoder's large table causes.
//!
//! The fast path never rejects an instruction. It leaves anything that it does not recognize to the
//! decoder. A test compares the two for every REX prefix, opcode and `ModRM` byte.

use super::decode::first_word;
use super::form::access::{CALL, JUMP, READ, WRITE};
use super::form::{Flow, Form, Memory};
use super::slots::Slot;
use crate::codegen::unit::Mode;

const RSP: u8 = 4;
const R14: u8 = 14;
const LEA: u8 = 0x8d;

/// Returns the length and control flow of the first instruction in `code`, or `None` if the full
/// decoder must check it.
#[inline(always)]
pub(super) fn accept(code: &[u8], mode: Mode) -> Option<(usize, Flow)> {
    let word = first_word(code);
    let has_rex = word & 0xf0 == 0x40;
    let (rex, rest) = (
        word as u8 * u8::from(has_rex),
        word >> (8 * u8::from(has_rex)),
    );
    let escape = usize::from(rest as u8 == 0x0f);
    let [opcode, modrm, sib, ..] = (rest >> (8 * escape)).to_le_bytes();
    let entry = OPCODES[escape][usize::from(opcode)];
    let digit = modrm >> 3 & 7;
    if entry.digits >> digit & 1 == 0 {
        return match_fixed_encoding(word).filter(|found| found.0 <= code.len());
    }
    if !entry.is_group & (digit | (rex & 4) << 1 == RSP) {
        return None;
    }
    let (kind, has_sib) = (modrm >> 6, (modrm & 7 == 4) & (modrm < 0xc0));
    let base = (if has_sib { sib } else { modrm }) & 7 | (rex & 1) << 3;
    let head = usize::from(has_rex) + escape + 2 + usize::from(has_sib);
    // The nibbles of the constant are the displacement sizes for each `mod` value: 0, 1, 4 and 0.
    let length = head + (0x0410 >> (4 * kind) & 7) + usize::from(entry.immediate);
    // Without a base, the address is absolute or relative to RIP.
    if (length > code.len()) | (kind == 0) & (base & 7 == 5) {
        return None;
    }
    // In a SIB byte, index 4 (RSP) means no index.
    let index = if has_sib {
        sib >> 3 & 7 | (rex & 2) << 2
    } else {
        RSP
    };
    let (is_lea, is_branch) = (opcode == LEA, opcode == 0xff);
    if base != RSP {
        let is_guest = (base == R14) & (index == RSP) & (kind == 0)
            | (base < R14) & (index == R14) & (sib < 0x40);
        let is_valid = ((kind == 3) != is_lea) | is_guest;
        return (is_valid & !is_branch).then_some((length, Flow::Next));
    }
    if (kind == 3) | is_lea | (index != RSP) & (index < R14) {
        return None;
    }
    let span = if entry.span == 0 {
        4 + (rex & 8) / 2
    } else {
        entry.span
    };
    let (access, flow) = match digit {
        2 if is_branch => (CALL, Flow::IndirectCall),
        _ if is_branch => (JUMP, Flow::IndirectJump),
        _ if entry.writes >> digit & 1 != 0 => (WRITE, Flow::Next),
        _ => (READ, Flow::Next),
    };
    let memory = if index == RSP {
        Memory::Frame
    } else {
        Memory::Table
    };
    let form = Form {
        memory,
        access,
        span,
        shift: sib >> 6,
        ..Form::default()
    };
    let constant = first_word(&code[head..]) as i32;
    let displacement = [0, (constant as i8).into(), constant, 0][usize::from(kind)];
    Slot::of(&form, displacement, mode).map(|_| (length, flow))
}

/// Matches instructions whose encoding is fixed except for an immediate or a harmless register.
#[inline(always)]
fn match_fixed_encoding(word: u64) -> Option<(usize, Flow)> {
    Some(match word.to_le_bytes() {
        [0x0f, 0x80..=0x8f, ..] => (6, Flow::Branch),
        [0xe9, ..] => (5, Flow::Jump),
        [0xe8, ..] => (5, Flow::Call),
        [0x0f, 0x1f, 0x44, 0, ..] => (5, Flow::Link),
        [0x0f, 0x0b, ..] => (2, Flow::Trap),
        [0xc3, ..] => (1, Flow::Return),
        // SAHF, LAHF
        [0x9e | 0x9f, ..] => (1, Flow::Next),
        // ADD AL
        [0x04, ..] => (2, Flow::Next),
        // AND EAX, and MOV of a constant
        [0x25 | 0xb8..=0xbb | 0xbd..=0xbf, ..] => (5, Flow::Next),
        [0x41, 0xb8..=0xbf, ..] => (6, Flow::Next),
        [0x49, 0xb8..=0xbf, ..] => (10, Flow::Next),
        // RORX R15, R14
        [0xc4, 0x43, 0xfb, 0xf0, 0xfe, ..] => (6, Flow::Next),
        _ => return None,
    })
}

/// An opcode with a `ModRM` byte.
#[derive(Clone, Copy)]
struct Opcode {
    /// Bitmap of the accepted values of the reg field.
    digits: u8,
    /// Bitmap of the reg field values for which the r/m operand is written.
    writes: u8,
    /// The reg field extends the opcode, and is not a register.
    is_group: bool,
    /// Size of the memory operand in bytes, or 0 if REX.W selects between 4 and 8.
    span: u8,
    immediate: u8,
}

impl Opcode {
    const fn of(escape: usize, opcode: u8) -> Self {
        const ALL: u8 = 0xff;
        // Even opcodes operate on bytes.
        let sized = !opcode & 1;
        let (digits, writes, is_group, span, immediate) = match (escape, opcode) {
            // CMP, TEST, MOV and LEA
            (0, 0x38..=0x3b | 0x84 | 0x85 | 0x8a | 0x8b | LEA) => (ALL, 0, false, sized, 0),
            // ADD to XOR, and MOV
            (0, 0..=0x37 | 0x88 | 0x89) if opcode & 6 == 0 => (ALL, ALL, false, sized, 0),
            (0, 0..=0x37) if opcode & 6 == 2 => (ALL, 0, false, sized, 0),
            (0, 0x80 | 0x83) => (ALL, 0x7f, true, sized, 1),
            (0, 0x81) => (ALL, 0x7f, true, sized, 4),
            // Shifts
            (0, 0xc1) => (ALL, ALL, true, sized, 1),
            // MOV and TEST with a constant
            (0, 0xc6) => (1, 1, true, sized, 1),
            (0, 0xc7) => (1, 1, true, sized, 4),
            (0, 0xf6) => (1, 0, true, sized, 1),
            // CALL and JMP
            (0, 0xff) => (1 << 2 | 1 << 4, 0, true, 8, 0),
            // CMOV, SET, MOVZX and MOVSXD
            (1, 0x40..=0x4f) => (ALL, 0, false, 0, 0),
            (1, 0x90..=0x9f) => (1, 1, true, 1, 0),
            (1, 0xb6 | 0xb7) => (ALL, 0, false, 2 - sized, 0),
            (0, 0x63) => (ALL, 0, false, 4, 0),
            _ => (0, 0, false, 0, 0),
        };
        Self {
            digits,
            writes,
            is_group,
            span,
            immediate,
        }
    }
}

/// The table of one-byte opcodes, followed by the table of opcodes with a 0F escape.
static OPCODES: [[Opcode; 256]; 2] = {
    let mut table = [[Opcode::of(0, 0); 256]; 2];
    let mut index = 0;
    while index < 512 {
        table[index / 256][index % 256] = Opcode::of(index / 256, index as u8);
        index += 1;
    }
    table
};

#[cfg(test)]
mod tests {
    use core::mem::offset_of;

    use super::*;
    use crate::check::decode::Decoder;
    use crate::codegen::unit::CodeModel;
    use crate::memory::layout::{Bank, Header, TLB};

    #[test]
    fn accepts_only_what_the_decoder_accepts() {
        let mode = Mode::new(Bank::Supervisor, false, CodeModel::Long);
        let (mut decoder, mut seed, mut accepted) = (Decoder::default(), 1, 0);
        let slots = [
            0,
            4,
            6,
            7,
            0x80,
            offset_of!(Header, lstar),
            offset_of!(Header, exit),
            TLB,
        ];
        // 3F stands for no REX prefix.
        for head in (0x3f << 17..0x50_u32 << 17).step_by(test_support::sized(23, 1)) {
            let [modrm, opcode, escape, _] = head.to_le_bytes();
            let mut code = Vec::from_iter(Some((head >> 17) as u8).filter(|&rex| rex != 0x3f));
            code.extend(&[0x0f, opcode, modrm][usize::from(escape & 1)..]);
            let start = code.len();
            for _ in 0..if modrm & 7 == 4 { 16 } else { 1 } {
                let [sib, shape, slot, ..] = seeded_rng::splitmix64(&mut seed).to_le_bytes();
                code.truncate(start);
                code.push([sib, 0x24, 0x3c, sib & 0xc7 | 0x30][usize::from(shape % 4)]);
                code.extend_from_slice(&slots[usize::from(slot % 8)].to_le_bytes());
                let Some(found) = accept(&code, mode) else {
                    continue;
                };
                let expected = decoder.decode_uncached(&code).ok().filter(|form| {
                    matches!(form.memory, Memory::None | Memory::Guest)
                        || Slot::of(form, form.displacement(&code), mode).is_some()
                });
                let expected = expected.map(|form| ((form.length.into(), form.flow), form.vectors));
                assert_eq!(Some((found, 0)), expected, "{code:02x?}");
                assert_eq!(accept(&code[..found.0 - 1], mode), None, "{code:02x?}");
                accepted += 1;
            }
        }
        assert!(accepted > 5000, "{accepted}");
    }
}
