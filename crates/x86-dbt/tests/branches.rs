//! The translator optimizes code for the branch directions it has seen so far. These tests check
//! that the code stays correct when a branch changes direction.

use crate::common::Guest;
use iced_x86::IcedError;
use iced_x86::code_asm::*;
use x86_dbt::ExitReason;

/// Creates a guest with a 300-iteration loop whose inner branch changes direction every 64
/// iterations. A second branch always skips a stretch of dead code.
fn guest() -> Guest {
    Guest::long_mode(|a| {
        let [mut again, mut other, mut on] = [(); 3].map(|()| a.create_label());
        a.mov(ecx, 300).unwrap();
        a.set_label(&mut again).unwrap();
        a.test(cl, 64).unwrap();
        a.jne(other).unwrap();
        a.add(rax, rcx).unwrap();
        a.ror(rax, 7).unwrap();
        a.jmp(on).unwrap();
        a.set_label(&mut other).unwrap();
        a.sub(rbx, rax).unwrap();
        a.test(rcx, rcx).unwrap();
        a.jne(on).unwrap();
        for _ in 0..30 {
            a.inc(rdx).unwrap();
        }
        a.set_label(&mut on).unwrap();
        a.dec(ecx).unwrap();
        a.jne(again).unwrap();
        a.hlt().unwrap();
    })
}

#[test]
fn branch_changing_direction_matches_interpreter() {
    let run = |translate, budget| {
        let mut guest = guest();
        guest.cpu.jit_mut().set_threshold(translate);
        while guest.run_for(budget) == ExitReason::Deadline {}
        (guest.cpu.registers(), guest.cpu.ticks())
    };
    let expected = run(None, u64::MAX);
    for translate in [Some(0), Some(1), Some(16), Some(40)] {
        for budget in [u64::MAX, 7, 1] {
            assert_eq!(run(translate, budget), expected, "{translate:?} {budget}");
        }
    }
}

#[test]
fn unreached_code_is_not_translated() {
    let mut guest = guest();
    assert_eq!(guest.run(), ExitReason::Halt);
    let stats = guest.cpu.jit().counters();
    assert!((10..30).contains(&stats.instructions), "{stats:?}");
}

type Emit = fn(&mut CodeAssembler) -> Result<(), IcedError>;

/// Runs `parts`, and then JE or JNE, for pairs of operands in RBX and RDX. Returns a hash of
/// the flags on the edges that were taken.
fn flags_on_edges(parts: [Emit; 2], is_je: bool, threshold: Option<u32>) -> Result<u64, IcedError> {
    const DATA: u32 = 0x1_0000;
    const VALUES: [u64; 5] = [0, 1, 0x100, 1 << 63, u64::MAX];
    let mut a = CodeAssembler::new(64)?;
    let [mut again, mut taken, mut joined] = [(); 3].map(|()| a.create_label());
    a.mov(ebp, DATA)?;
    a.set_label(&mut again)?;
    a.mov(rbx, qword_ptr(rbp))?;
    a.mov(rdx, qword_ptr(rbp + 8))?;
    parts.iter().try_for_each(|emit| emit(&mut a))?;
    if is_je { a.je(taken) } else { a.jne(taken) }?;
    // The TLB lookup destroys the host's flags, and the load an operand.
    a.mov(rbx, qword_ptr(DATA))?;
    a.lahf()?;
    a.jmp(joined)?;
    a.set_label(&mut taken)?;
    a.lahf()?;
    a.set_label(&mut joined)?;
    a.seto(al)?;
    a.imul_3(rsi, rsi, 65_599)?;
    a.add(rsi, rax)?;
    a.add(rbp, 16)?;
    a.cmp(ebp, DATA + 16 * 50)?;
    a.jb(again)?;
    a.hlt()?;
    let code = a.assemble(0)?;
    let mut guest = Guest::long_mode(|a| a.db(&code).unwrap());
    let pairs = (0..50).flat_map(|n| [VALUES[n / 5 % 5], VALUES[n % 5]]);
    guest.load_words(DATA.into(), 8, &Vec::from_iter(pairs));
    guest.cpu.jit_mut().set_threshold(threshold);
    assert_eq!(guest.run(), ExitReason::Halt);
    Ok(guest.gpr(6))
}

#[test]
fn flags_are_exact_on_both_edges_of_a_test_for_zero() {
    let setters: [Emit; 12] = [
        |a| a.cmp(rbx, rdx),
        |a| a.cmp(byte_ptr(rbp), dl),
        |a| a.sub(rbx, qword_ptr(rbp + 8)),
        |a| a.sub(qword_ptr(rbp), rdx),
        |a| a.sub(bx, dx),
        |a| a.test(rbx, rdx),
        |a| a.and(qword_ptr(rbp), rdx),
        |a| a.or(ebx, edx),
        |a| a.xor(rbx, rdx),
        |a| a.add(rbx, rdx),
        |a| a.inc(rbx),
        |a| a.shl(rbx, 1),
    ];
    let between: [Emit; 5] = [
        |a| a.nop(),
        |a| a.mov(rdx, qword_ptr(rbp + 0x1000)),
        |a| a.sete(bl),
        |a| a.stc(),
        |a| a.rol(rdx, 1),
    ];
    for (number, parts) in setters
        .iter()
        .flat_map(|&first| between.map(|next| [first, next]))
        .enumerate()
    {
        for is_je in [true, false] {
            let run = |threshold| flags_on_edges(parts, is_je, threshold).unwrap();
            // These thresholds give the branch different profiles, and thus layouts.
            assert_eq!(
                [0, 1, 4].map(Some).map(run),
                [run(None); 3],
                "{number} {is_je}"
            );
        }
    }
}
