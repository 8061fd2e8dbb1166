//! Classifies sensitive instructions, which do not trap in a stub but would reveal or change the
//! host's state.

use iced_x86::{Instruction, Mnemonic as M, OpKind, Register};

/// The instructions that are made to trap in a stub. For each enabled trap, the host rewrites a
/// control register at every context switch. This can double the cost of a stop if the host is a
/// virtual machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Traps {
    pub(crate) cpuid: bool,
    pub(crate) rdtsc: bool,
}

/// How often an instruction's encoding occurs in data by chance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Rare,
    /// The opcode has only two bytes, so it commonly occurs in data.
    Common,
    /// The opcode is `0f 00` to `0f 03`, which is frequent in tables and bitmaps but rare in code.
    Frequent,
    /// The encoding begins with `0f 00`, like the little-endian integer 15.
    SmallInteger,
}

/// Classifies the encoding of a sensitive instruction. Returns `None` if `instruction` may run
/// natively.
pub(crate) fn classify(instruction: &Instruction, traps: Traps) -> Option<Encoding> {
    match instruction.mnemonic() {
        M::Cpuid if traps.cpuid => None,
        M::Rdtsc | M::Rdtscp if traps.rdtsc => None,
        M::Xsave | M::Xsaveopt | M::Xsavec | M::Xrstor
            if !accesses_stack_or_static(instruction) =>
        {
            Some(Encoding::Common)
        }
        M::Rdtscp
        | M::Xgetbv
        | M::Xsave
        | M::Xsave64
        | M::Xsaveopt
        | M::Xsaveopt64
        | M::Xsavec
        | M::Xsavec64
        | M::Xrstor
        | M::Xrstor64
        | M::Rdpkru
        | M::Wrpkru
        | M::Rdpid
        | M::Rdpru
        | M::Rdrand
        | M::Rdseed
        | M::Vmcall
        | M::Vmmcall
        | M::Vmgexit
        | M::Vmfunc => Some(Encoding::Rare),
        M::Sldt | M::Str
            if instruction.op0_kind() == OpKind::Memory
                && !accesses_stack_or_static(instruction) =>
        {
            Some(Encoding::SmallInteger)
        }
        M::Sgdt | M::Sidt | M::Sldt | M::Str | M::Smsw | M::Lar | M::Lsl | M::Verr | M::Verw => {
            Some(Encoding::Frequent)
        }
        M::Cpuid | M::Rdtsc | M::Rdpmc | M::Sysenter => Some(Encoding::Common),
        _ => None,
    }
}

/// Whether the memory operand looks like a local or static variable.
fn accesses_stack_or_static(instruction: &Instruction) -> bool {
    matches!(
        instruction.memory_base(),
        Register::RSP | Register::RBP | Register::RIP
    )
}

/// A fast filter before decoding: whether any offset of `code` may hold a sensitive opcode.
#[inline(always)]
pub(crate) fn has_opcode(code: &[u8], traps: Traps) -> bool {
    let all = code.iter().zip(&code[1..]).zip(&code[2..]).zip(&code[3..]);
    // Without branches, so that the compiler compares many bytes at once.
    all.fold(false, |found, (((&escape, &opcode), &modrm), &next)| {
        // Skip opcodes that are followed by two zero bytes. They look like a small integer, which
        // the search would ignore as data anyway.
        let is_descriptor = (opcode <= 3) & (modrm | next != 0);
        let is_state = (opcode == 0xc7) | (opcode == 0xae) & (modrm < 0xc0);
        let is_single = (opcode == 0x33)
            | (opcode == 0x34)
            | (opcode == 0xa2) & !traps.cpuid
            | (opcode == 0x31) & !traps.rdtsc;
        found | (escape == 0x0f) & (is_descriptor | is_state | is_single)
    })
}

#[cfg(test)]
mod tests {
    use iced_x86::{Decoder, DecoderOptions};

    use super::*;

    #[test]
    fn filter_misses_no_sensitive_instruction() {
        for prefix in [0x48, 0xf3] {
            for [opcode, modrm] in (0..=u16::MAX).map(u16::to_le_bytes) {
                let code = [prefix, 0x0f, opcode, modrm, 9, 9, 9, 9, 9];
                let instruction = Decoder::new(64, &code, DecoderOptions::NONE).decode();
                let is_sensitive = classify(&instruction, Traps::default()).is_some();
                assert!(
                    !is_sensitive || has_opcode(&code, Traps::default()),
                    "{code:x?}"
                );
            }
        }
    }
}
