//! Mutation tests: each mutation of emitted code violates a known invariant.
//!
//! Mutation sites are found with `iced-x86` and the frame layout, independently of the checker. A
//! mutation preserves instruction lengths, and must be rejected for the expected invariant.

use core::mem::offset_of;

use iced_x86::{Code, Decoder, DecoderOptions, Instruction, Mnemonic as M, OpKind, Register as R};

use super::corpus::{Generator, Rng, pick, rng};
use crate::check::Invariant::{self, *};
use crate::check::{Checker, UncheckedUnit};
use crate::memory::layout::{
    EDGE_COUNTS, Header, JUMP_CACHE_BYTES, JUMP_CACHES, LAST_JUMP, LAST_SET, MODE_COUNT, PINS, Pin,
    SUBPAGES, TLB, table,
};

/// Number of sites at which each kind of mutation is applied.
const MUTATIONS_PER_KIND: usize = 30;
/// CMC: a one-byte instruction that the checker accepts anywhere.
const FILLER: u8 = 0xf5;

/// A place to mutate in a unit. `code` starts at the chosen instruction.
struct MutationSite<'a> {
    unit: &'a mut UncheckedUnit,
    code: &'a [Instruction],
    rng: &'a mut Rng,
}

impl MutationSite<'_> {
    fn bytes(&mut self, n: usize) -> &mut [u8] {
        let (at, length) = (self.code[n].ip() as usize, self.code[n].len());
        match at.checked_sub(self.unit.at.cold as usize) {
            Some(at) => &mut self.unit.cold[at..][..length],
            None => &mut self.unit.hot[at..][..length],
        }
    }

    fn remove(&mut self, n: usize) {
        self.bytes(n).fill(FILLER);
    }

    /// Replaces the first instruction with a random element of `all`.
    fn replace(&mut self, all: &[&[u8]]) {
        let new = pick(self.rng, all);
        self.remove(0);
        self.bytes(0)[..new.len()].copy_from_slice(new);
    }

    /// Replaces the first instruction with `opcode [rsp + offset]`, for a random element of
    /// `offsets`.
    fn access_frame(&mut self, opcode: &[u8], offsets: &[usize]) {
        let offset = pick(self.rng, offsets) as u32;
        self.replace(&[&[opcode, b"\x24", &offset.to_le_bytes()].concat()]);
    }

    /// Adds to the displacement or immediate that ends instruction `n`.
    fn add(&mut self, n: usize, amount: usize) {
        let field = self.bytes(n).last_chunk_mut().unwrap();
        *field = u32::from_le_bytes(*field)
            .wrapping_add(amount as u32)
            .to_le_bytes();
    }

    fn retarget(&mut self, target: u64) {
        self.add(
            0,
            target.wrapping_sub(self.code[0].near_branch64()) as usize,
        );
    }
}

fn starts_with_mnemonics(code: &[Instruction], mnemonics: &[M]) -> bool {
    code.iter()
        .map(Instruction::mnemonic)
        .take(mnemonics.len())
        .eq(mnemonics.iter().copied())
}

/// Returns the offset in the frame that `i` accesses, or 0.
fn slot(i: &Instruction) -> usize {
    if i.memory_base() == R::RSP {
        i.memory_displacement64() as usize
    } else {
        0
    }
}

fn has_immediate(i: &Instruction, mnemonic: M, value: u64) -> bool {
    i.mnemonic() == mnemonic && i.try_immediate(1).is_ok_and(|found| found == value)
}

/// Returns whether the first instruction is not a branch and is long enough for any replacement.
fn is_replaceable(code: &[Instruction]) -> bool {
    code[0].len() >= 8 && matches!(code[0].mnemonic(), M::Mov | M::Xor | M::Add | M::Test)
}

/// Returns whether `code` starts with a TLB check that is directly followed by its access.
fn is_lookup(code: &[Instruction]) -> bool {
    starts_with_mnemonics(code, &[M::Xor, M::Cmp, M::Ja, M::Add]) && code[4].memory_base() == R::R14
}

fn is_pin_check(code: &[Instruction]) -> bool {
    starts_with_mnemonics(code, &[M::Sub, M::Cmp, M::Jae]) && slot(&code[0]) >= PINS
}

/// Returns whether `i` accesses guest memory using the addend from a shared TLB check.
fn is_shared(i: &Instruction) -> bool {
    i.memory_index() == R::R14 && i.memory_base() != R::RSP && i.mnemonic() != M::Lea
}

fn is_cache_lookup(code: &[Instruction]) -> bool {
    starts_with_mnemonics(code, &[M::Cmp, M::Jne]) && code[0].memory_index() == R::R15
}

/// Returns whether the first instruction is a branch that guards `mnemonic` within `reach`
/// instructions.
fn is_guard_for(code: &[Instruction], mnemonic: M, reach: usize) -> bool {
    code[0].is_jcc_near()
        && code
            .iter()
            .skip(1)
            .take(reach)
            .any(|i| i.mnemonic() == mnemonic)
}

/// The name, the violated invariant, a predicate for suitable sites, and the mutation itself.
type Mutation = (
    &'static str,
    Invariant,
    fn(&[Instruction]) -> bool,
    fn(&mut MutationSite<'_>),
);

#[rustfmt::skip]
const MUTATIONS: &[Mutation] = &[
    ("SYSCALL, INT, WRFSBASE, MOV FS, WRPKRU", Instruction, is_replaceable, |p| {
        p.replace(&[b"\x0f\x05", b"\xcd\x80", b"\xf3\x0f\xae\xd0", b"\x8e\xe0", b"\x0f\x01\xef"]);
    }),
    ("STD, POPF, LDMXCSR, FLDCW, FXSAVE", Instruction, is_replaceable, |p| {
        p.replace(&[b"\xfd", b"\x9d", b"\x41\x0f\xae\x16", b"\x41\xd9\x2e", b"\x41\x0f\xae\x06"]);
    }),
    ("XLAT, LODS, MASKMOVQ, a gather, PUSH", Instruction, is_replaceable, |p| {
        p.replace(&[b"\xd7", b"\xac", b"\x0f\xf7\xc1", b"\xc4\xc2\x69\x90\x04\x0e", b"\x50"]);
    }),
    ("XRSTOR, LSS, RETF, ENTER, REP CMPS", Instruction, is_replaceable, |p| {
        p.replace(&[b"\x41\x0f\xae\x2e", b"\x41\x0f\xb2\x06", b"\xcb", b"\xc8\0\0\0", b"\xf3\xa6"]);
    }),
    ("string with FS or 32-bit addresses", Prefix, is_replaceable, |p| {
        p.replace(&[b"\x64\xf3\xa4", b"\x67\xf3\xaa"]);
    }),
    ("R15 as base, scaled addend", Operand, is_replaceable, |p| {
        p.replace(&[b"\x41\x8b\x07", b"\x42\x8b\x04\x73"]);
    }),
    ("RSP in a VEX prefix or from a vector", StackPointer, is_replaceable, |p| {
        p.replace(&[b"\xc4\xe2\xd8\xf3\xc8", b"\x66\x0f\x7e\xc4"]);
    }),
    ("FS, GS or 32-bit address", Prefix, is_replaceable, |p| {
        p.replace(&[b"\x64\x8b\x04\x24", b"\x65\x41\x89\x06", b"\x67\x41\x8b\x06"]);
    }),
    ("16-bit branch", Prefix, |c| c[0].is_jcc_near(), |p| {
        p.bytes(0)[..2].copy_from_slice(b"\x66\xe9");
    }),
    ("guest register, RIP or constant as address", Operand, is_replaceable, |p| {
        p.replace(&[b"\x89\x03", b"\x8b\x04\x04", b"\x89\x05\0\0\0\0", b"\x8b\x04\x25\0\0\0\0"]);
    }),
    ("jump through guest data, BTS in the frame", Operand, is_replaceable, |p| {
        p.replace(&[b"\xff\xe0", b"\x41\xff\x16", b"\x0f\xab\x04\x24"]);
    }),
    ("store to host state", FrameSlot, is_replaceable, |p| {
        let pointers = [offset_of!(Header, exit), offset_of!(Header, host_rsp), TLB, JUMP_CACHES];
        p.access_frame(b"\x48\x89\x84", &pointers);
    }),
    ("load of host state", FrameSlot, is_replaceable, |p| {
        p.access_frame(b"\x48\x8b\x84", &[offset_of!(Header, regs), SUBPAGES, 1 << 30, !7]);
    }),
    ("call through data", FrameSlot, is_replaceable, |p| {
        p.access_frame(b"\xff\x94", &[offset_of!(Header, spill_slots), offset_of!(Header, exit)]);
    }),
    ("TLB of another privilege", FrameSlot, is_lookup, |p| p.add(0, table(1) - table(0))),
    ("jump through the cache for calls", FrameSlot,
        |c| matches!(c[0].mnemonic(), M::Jmp | M::Push) && slot(&c[0]) > JUMP_CACHES,
        |p| p.add(0, MODE_COUNT * JUMP_CACHE_BYTES)),
    ("RSP as an operand, RET", StackPointer, is_replaceable, |p| {
        p.replace(&[b"\x48\x94", b"\x40\xb4\x00", b"\x48\x8d\x04\x24", b"\xc3"]);
    }),
    ("no PUSH or POP", StackPointer,
        |c| matches!(c[0].mnemonic(), M::Push | M::Pop) && c[0].ip() > 0, |p| p.remove(0)),
    ("jump to the entry for calls", StackPointer, |c| c[0].is_jcc_near(), |p| p.retarget(0)),
    ("call in place of a jump", StackPointer,
        |c| c[0].is_jmp_near() && c.len() > 1, |p| p.bytes(0)[0] = 0xe8),
    ("branch into an instruction", Branch, |c| c[0].is_jcc_near(), |p| {
        let inside = p.code[0].ip() + 1 + p.rng.below(5);
        p.retarget(inside);
    }),
    ("branch out of the unit", Branch,
        |c| c[0].is_jmp_near(), |p| p.retarget(p.unit.hot.len() as u64)),
    ("no final jump", Branch, |c| c.len() == 1 && starts_with_mnemonics(c, &[M::Jmp]), |p| p.remove(0)),
    ("link on other code", Patch, is_replaceable, |p| p.unit.links.push(p.code[0].ip32())),
    ("relocation of an opcode", Patch, is_replaceable,
        |p| p.unit.relocations.push(p.code[0].ip32())),
    ("span one byte short", GuestAccess, is_lookup, |p| p.add(1, 1)),
    ("no host page", GuestAccess, is_lookup, |p| p.remove(3)),
    ("store after a check for reading", GuestAccess,
        |c| is_lookup(c) && slot(&c[0]).is_multiple_of(32), |p| {
            p.code = &p.code[4..];
            p.replace(&[b"\x41\x88\x06"]);
        }),
    ("shared check of another register", GuestAccess,
        |c| is_shared(&c[0]) && c[0].memory_base() == R::RBX && c[0].mnemonic() == M::Mov,
        |p| p.bytes(0)[3] ^= 4),
    ("addend from an empty slot", GuestAccess,
        |c| c[0].op0_register() == R::R14 && slot(&c[0]) == offset_of!(Header, shares),
        |p| p.bytes(0)[4] += 7 * 8),
    ("no branch on a pin", GuestAccess, is_pin_check, |p| p.remove(2)),
    ("XOR with the start of a range", GuestAccess, is_pin_check, |p| p.bytes(0)[1] = 0x33),
    ("string beyond its page", GuestAccess,
        |c| starts_with_mnemonics(c, &[M::And, M::Add, M::Cmp, M::Ja]) && has_immediate(&c[2], M::Cmp, 4096),
        |p| p.add(2, 1)),
    ("bit offset not subtracted", GuestAccess,
        |c| starts_with_mnemonics(c, &[M::Sub]) && slot(&c[0]) == offset_of!(Header, temporary), |p| p.remove(0)),
    ("no branch on a TLB miss", Table, is_lookup, |p| p.remove(2)),
    ("signed TLB check", Table, is_lookup, |p| p.bytes(2)[1] = 0x8f),
    ("index beyond its table", Table,
        |c| [LAST_SET as u64, LAST_JUMP as u64].iter().any(|&it| has_immediate(&c[0], M::And, it)),
        |p| p.add(0, 1 << 24)),
    ("edge beyond the counters", Table,
        |c| c[0].code() == Code::Xor_rm32_imm32 && slot(&c[1]) == EDGE_COUNTS,
        |p| p.add(0, 1 << 16)),
    ("pin beyond its page", Table,
        |c| has_immediate(&c[0], M::Mov, Pin::LIMIT.into()) && slot(&c[0]) >= PINS,
        |p| p.add(0, 1)),
    ("pin partly filled", Table,
        |c| c[0].op0_kind() == OpKind::Memory && (PINS..TLB).contains(&slot(&c[0])),
        |p| p.remove(0)),
    ("index beyond the return cache", Table,
        |c| starts_with_mnemonics(c, &[M::Mov, M::Nop, M::Call]), |p| p.add(0, 256)),
    ("no branch on a cache miss", IndirectTarget, is_cache_lookup, |p| p.remove(1)),
    ("target of the other convention", IndirectTarget,
        |c| starts_with_mnemonics(c, &[M::Call]) && slot(&c[0]) == offset_of!(Header, temporary),
        |p| p.bytes(0)[1] ^= 0x30),
    ("unguarded DIV", HostFault, |c| is_guard_for(c, M::Div, 1), |p| p.remove(0)),
    ("unguarded IDIV", HostFault, |c| is_guard_for(c, M::Idiv, 4), |p| p.remove(0)),
    ("unguarded MOVAPS", HostFault, |c| is_guard_for(c, M::Movaps, 1), |p| p.remove(0)),
    ("vector registers not loaded", VectorState,
        |c| c[0].ip() < 64 && c.iter().rposition(|i| slot(i) == offset_of!(Header, load_xmm)) == Some(0),
        |p| p.remove(0)),
];

#[test]
fn mutated_host_code_is_rejected() {
    assert!(MUTATIONS.len() * MUTATIONS_PER_KIND >= 1000);
    let (mut generator, mut checker, mut rng) = (Generator::new(), Checker::default(), rng());
    let mut counts = [0; MUTATIONS.len()];
    for _ in 0..2000 {
        let (guest, original) = generator.random_unit(false);
        assert_eq!(checker.check(&original), Ok(()), "{guest:02x?}");
        let parts = [
            (&original.hot, original.at.hot),
            (&original.cold, original.at.cold),
        ]
        .map(|(code, at)| {
            Vec::from_iter(Decoder::with_ip(64, code, at.into(), DecoderOptions::NONE))
        });
        let unfinished = MUTATIONS
            .iter()
            .zip(&mut counts)
            .filter(|it| *it.1 < MUTATIONS_PER_KIND);
        for (&(name, invariant, applies, change), count) in unfinished {
            let sites = parts
                .iter()
                .flat_map(|code| (0..code.len()).map(|at| &code[at..]));
            let sites: Vec<_> = sites.filter(|code| applies(code)).collect();
            if sites.is_empty() {
                continue;
            }
            let (code, unit, rng) = (pick(&mut rng, &sites), &mut original.clone(), &mut rng);
            change(&mut MutationSite { unit, code, rng });
            let check_result = checker.check(unit).map_err(|found| found.invariant);
            assert_eq!(
                check_result,
                Err(invariant),
                "{name} at {:#x}: {guest:02x?}",
                code[0].ip()
            );
            *count += 1;
        }
        if counts == [MUTATIONS_PER_KIND; MUTATIONS.len()] {
            return;
        }
    }
    panic!("some changes have too few places: {counts:?}");
}
