//! Tests that architecturally undefined flags, which vary between real CPUs, have the same values
//! in the guest on every host.

use crate::common::Guest;
use iced_x86::IcedError;
use iced_x86::code_asm::*;
use vm_memory::{Bytes, GuestAddress};
use x86_dbt::ExitReason;

const DATA: u32 = 0x1_1000;
const STATUS: u64 = 0x8d5;

type Emit = fn(&mut CodeAssembler) -> Result<(), IcedError>;

/// The instructions to test, each with a mask of the flags that it leaves undefined when CL is
/// greater than 1.
const ALL: [(Emit, u64); 33] = [
    (|a| a.shl(eax, cl), 0x810),
    (|a| a.shr(rax, cl), 0x810),
    (|a| a.sar(ax, cl), 0x810),
    (|a| a.sar(dword_ptr(rbp), cl), 0x810),
    (|a| a.shr(qword_ptr(rbp), cl), 0x810),
    (|a| a.rol(eax, cl), 0x800),
    (|a| a.ror(rdx, cl), 0x800),
    (|a| a.shld(eax, edx, cl), 0x810),
    (|a| a.shrd(rax, rdx, cl), 0x810),
    (|a| a.shl(eax, 1), 0x10),
    (|a| a.shr(dl, 3), 0x810),
    (|a| a.sar(rax, 40), 0x810),
    (|a| a.rol(dx, 1), 0),
    (|a| a.ror(eax, 7), 0x800),
    (|a| a.imul_2(eax, edx), 0xd4),
    (|a| a.imul_3(rax, rdx, -9), 0xd4),
    (|a| a.mul(dl), 0xd4),
    (|a| a.bsf(eax, edx), 0x895),
    (|a| a.bsr(rdx, rax), 0x895),
    (|a| a.add(eax, edx), 0),
    (|a| a.and(edx, 0x7ff), 0),
    (|a| a.cmp(al, dl), 0),
    (|a| a.inc(eax), 0),
    (|a| a.dec(rdx), 0),
    (|a| a.adc(eax, edx), 0),
    (|a| a.stc(), 0),
    (|a| a.cmc(), 0),
    (|a| a.bt(eax, edx), 0),
    (|a| a.seto(al), 0),
    (|a| a.cmovs(rax, rdx), 0),
    (|a| a.mov(rax, qword_ptr(rbp)), 0),
    (|a| a.mov(edx, 0x8000_0001u32), 0),
    (|a| a.nop(), 0),
];

/// Runs `first` followed by each instruction in `ALL`, and returns the resulting flags. Each pair
/// runs with five values of CL, starting once with all flags clear and once with all flags set.
fn flags_after(first: Emit, translate: Option<u32>) -> Vec<u64> {
    let mut guest = Guest::long_mode(|a| {
        let mut again = a.create_label();
        a.mov(rbp, 0x1_0000u64).unwrap();
        a.mov(ebx, 3).unwrap();
        a.set_label(&mut again).unwrap();
        a.mov(edi, DATA).unwrap();
        for (second, _) in ALL {
            for count in [0, 1, 32, 2, 31] {
                for before in [0, 0xd501] {
                    a.mov(ecx, count).unwrap();
                    // Load the flags from `before`, which is in the format of `lahf; seto al`.
                    // POPFQ and PUSHFQ are avoided because the code between them would be
                    // interpreted.
                    a.mov(eax, before).unwrap();
                    a.add(al, 127).unwrap();
                    a.sahf().unwrap();
                    a.mov(rax, 0x8123_4567_89ab_cdefu64).unwrap();
                    first(a).unwrap();
                    second(a).unwrap();
                    a.mov(eax, 0).unwrap();
                    a.lahf().unwrap();
                    a.seto(al).unwrap();
                    a.mov(word_ptr(rdi), ax).unwrap();
                    a.add(edi, 2).unwrap();
                }
            }
        }
        a.dec(ebx).unwrap();
        a.jne(again).unwrap();
        a.hlt().unwrap();
    });
    guest.cpu.jit_mut().set_threshold(translate);
    assert_eq!(guest.run(), ExitReason::Halt);
    let stats = guest.cpu.jit().counters();
    assert_eq!(
        translate.is_some(),
        stats.units > 0 && stats.simulated < 9,
        "{stats:?}"
    );
    let mut bytes = vec![0; ALL.len() * 10 * 2];
    let data = GuestAddress(DATA.into());
    guest.memory.read_slice(&mut bytes, data).unwrap();
    let words = bytes.as_chunks().0.iter();
    let flags = words.map(|&[of, others]| u64::from(of) << 11 | u64::from(others));
    flags.collect()
}

#[test]
fn undefined_flags_read_as_zero() {
    // Each round tests all instructions, after one of them.
    let stride = test_support::sized(5, 1);
    for (number, (first, _)) in ALL.into_iter().enumerate().step_by(stride) {
        let interpreted = flags_after(first, None);
        assert_eq!(interpreted, flags_after(first, Some(0)), "after {number}");
        for (second, flags) in interpreted.chunks(10).enumerate() {
            // The last four results use CL = 2 and CL = 31, which stay greater than 1 after masking
            // for any operand size.
            let seen = flags[6..].iter().fold(0, |all, flags| all | flags & STATUS);
            assert_eq!(seen & ALL[second].1, 0, "{second} after {number}");
        }
    }
}

#[test]
fn shift_flags_use_original_cl() {
    let changes: [Emit; 4] = [
        |a| a.rol(ecx, cl),
        |a| a.shr(cl, cl),
        |a| a.shl(rcx, cl),
        |a| a.mov(ecx, 1),
    ];
    for first in changes {
        assert_eq!(flags_after(first, None), flags_after(first, Some(0)));
    }
}
