//! Which operands can be a register or memory. The decoder says so in a table of all instructions
//! with their names, which takes milliseconds to build when the first guest starts. Trying to
//! encode the instruction gives the same answer.

use std::sync::atomic::{AtomicU8, Ordering};

use iced_x86::{Code, Encoder, Instruction, OpKind, Register};

/// Cache for `takes_memory`, indexed by opcode. Each operand has a valid bit and a result bit.
static TAKES_MEMORY: [AtomicU8; CODES] = [const { AtomicU8::new(0) }; CODES];

/// Whether memory can stand where `i` has general register `n`, one of the first four operands.
pub(super) fn takes_memory(i: &Instruction, n: u32) -> bool {
    let known = &TAKES_MEMORY[i.code() as usize];
    let bit = 1 << (2 * n);
    let answers = known.load(Ordering::Relaxed);
    if answers & bit != 0 {
        return answers & bit << 1 != 0;
    }
    let mut moved = *i;
    moved.set_op_kind(n, OpKind::Memory);
    moved.set_memory_base(Register::RAX);
    moved.set_memory_index(Register::None);
    moved.set_memory_displ_size(0);
    let answer = Encoder::new(64).encode(&moved, 0).is_ok();
    known.fetch_or(bit | if answer { bit << 1 } else { 0 }, Ordering::Relaxed);
    answer
}

/// An upper bound of the number of instruction codes.
const CODES: usize = 8192;
const _: () = assert!((Code::DeclareQword as usize) < CODES);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use iced_x86::{Decoder, DecoderOptions, OpCodeOperandKind as K};

    use super::*;

    #[test]
    fn memory_operand_check_matches_decoder() {
        let prefixes: [&[u8]; 5] = [&[], &[0x66], &[0xf3], &[0xf2], &[0x48]];
        let maps: [&[u8]; 4] = [&[], &[0x0f], &[0x0f, 0x38], &[0x0f, 0x3a]];
        let mut seen = BTreeSet::new();
        for (prefix, map) in prefixes
            .iter()
            .flat_map(|p| maps.iter().map(move |m| (p, m)))
        {
            for opcode in 0..=255 {
                for extension in 0..8 {
                    let bytes = [
                        prefix,
                        *map,
                        &[opcode, 0xc1 | extension << 3, 1, 0, 0, 0, 0, 0, 0],
                    ]
                    .concat();
                    let mut decoder = Decoder::new(64, &bytes, DecoderOptions::NONE);
                    let i = decoder.decode();
                    for n in 0..i.op_count().min(4) {
                        let is_register = i.op_kind(n) == OpKind::Register;
                        if i.is_invalid() || !is_register || !i.op_register(n).is_gpr() {
                            continue;
                        }
                        let kind = i.op_code().op_kind(n);
                        let told = matches!(
                            kind,
                            K::r8_or_mem | K::r16_or_mem | K::r32_or_mem | K::r64_or_mem
                        );
                        assert_eq!(takes_memory(&i, n), told, "{i:?} {n}");
                        assert_eq!(takes_memory(&i, n), told, "again");
                        seen.insert(i.code());
                    }
                }
            }
        }
        assert!(seen.len() > 400, "{}", seen.len());
    }
}
