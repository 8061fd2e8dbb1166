//! Tests that translated code resumes correctly after an interpreted instruction changes state that
//! the translation depends on.

use crate::common::{CODE, Guest};
use x86_dbt::{ExitReason, State};

const DATA: u64 = 0x2_0000;

/// Code snippets that change floating-point control words, segment bases, page mappings or code, or
/// that branch to the next instruction.
const STATE_CHANGING_CODE: &[&[u8]] = &[
    // std; cld
    b"\xfd",
    b"\xfc",
    // swapgs
    b"\x0f\x01\xf8",
    // mov ecx, IA32_GS_BASE; mov eax, ebp; cdq; wrmsr
    b"\xb9\x01\x01\0\xc0\x89\xe8\x99\x0f\x30",
    // xor eax, eax; mov gs, eax
    b"\x31\xc0\x8e\xe8",
    // stmxcsr [rbx+64]; xor byte [rbx+65], 0x42; ldmxcsr [rbx+64]
    b"\x0f\xae\x5b\x40\x80\x73\x41\x42\x0f\xae\x53\x40",
    // fnstcw [rbx+64]; xor word [rbx+64], 0x804; fldcw [rbx+64]
    b"\xd9\x7b\x40\x66\x81\x73\x40\x04\x08\xd9\x6b\x40",
    // invlpg [rbx]
    b"\x0f\x01\x3b",
    // mov rax, cr3; mov cr3, rax
    b"\x0f\x20\xd8\x0f\x22\xd8",
    // mov rdi, rbx; mov ecx, 5000; rep stosb
    b"\x48\x89\xdf\xb9\x88\x13\0\0\xf3\xaa",
    // inc byte [rip+1]; mov al, 0
    b"\xfe\x05\x01\0\0\0\xb0\0",
    // call $+5; pop rax
    b"\xe8\0\0\0\0\x58",
    // mov ecx, ebp; loop $+4; inc eax
    b"\x89\xe9\xe2\x02\xff\xc0",
    // test bpl, 3; jnz $+4; in al, 0x80
    b"\x40\xf6\xc5\x03\x75\x02\xe4\x80",
    // in al, 0x80
    b"\xe4\x80",
    // pushfq; xor byte [rsp+2], 4; popfq
    b"\x9c\x80\x74\x24\x02\x04\x9d",
];

/// `adc r8, [rbx]; add [rbx+8], rax; add r9, gs:[rbx]; cvtsi2ss xmm0, r9; addss xmm1, xmm0;
/// fild qword [rbx]; fstp dword [rbx+16]; push r9; pop r10`
const STATE_DEPENDENT_CODE: &[u8] =
    b"\x4c\x13\x03\x48\x01\x43\x08\x65\x4c\x03\x0b\xf3\x49\x0f\x2a\xc1\
    \xf3\x0f\x58\xc8\xdf\x2b\xd9\x5b\x10\x41\x51\x41\x5a";

/// A guest that repeats `body`, which starts at `CODE`.
fn looping_guest(body: &[u8]) -> Guest {
    let back = -i32::try_from(body.len() + 8).unwrap();
    // dec ebp; jnz CODE; hlt; fninit; jmp CODE
    let end = [
        &b"\xff\xcd\x0f\x85"[..],
        &back.to_le_bytes(),
        b"\xf4\xdb\xe3\xe9",
        &(back - 8).to_le_bytes(),
    ];
    let code = [body, &end.concat()].concat();
    let mut guest = Guest::long_mode(|a| a.db(&code).unwrap());
    guest.load(DATA, &Vec::from_iter(1..64));
    let mut registers = guest.cpu.registers();
    (registers.gpr[3], registers.gpr[5]) = (DATA, 24);
    registers.rip = CODE + code.len() as u64 - 7;
    guest.cpu.set_registers(&registers);
    guest
}

fn run(guest: &mut Guest, threshold: Option<u32>) -> (State, u64, [u64; 9]) {
    guest.cpu.jit_mut().set_threshold(threshold);
    assert_eq!(guest.run_for(10_000), ExitReason::Halt);
    (
        guest.cpu.state(),
        guest.cpu.retired(),
        guest.read_words(DATA, 8),
    )
}

#[test]
fn state_changes_inside_a_unit_match_the_interpreter() {
    // A sample of the pairs still has each piece of code in both positions.
    let stride = test_support::sized(5, 1);
    for (number, first) in STATE_CHANGING_CODE.iter().enumerate() {
        let seconds = STATE_CHANGING_CODE.iter().skip(number % stride);
        for second in seconds.step_by(stride) {
            let body = [STATE_DEPENDENT_CODE, first, second, STATE_DEPENDENT_CODE].concat();
            let expected = run(&mut looping_guest(&body), None);
            for threshold in [0, 4] {
                let found = run(&mut looping_guest(&body), Some(threshold));
                assert_eq!(found, expected, "{first:x?} {second:x?} {threshold}");
            }
        }
    }
}

#[cfg(debug_assertions)]
#[test]
fn rejected_unit_is_interpreted_and_not_translated_again() {
    let expected = run(&mut looping_guest(STATE_DEPENDENT_CODE), None);
    for threshold in [0, 4] {
        let mut guest = looping_guest(STATE_DEPENDENT_CODE);
        guest.cpu.jit_mut().corrupt_unit_for_test(CODE);
        let resets = guest.cpu.jit().counters().resets;
        assert_eq!(run(&mut guest, Some(threshold)), expected);
        assert_eq!(guest.cpu.jit().rejected_units(), 1, "{threshold}");
        assert_eq!(guest.cpu.jit().counters().resets, resets);
    }
}
