//! Tests the events that each kind of hook receives.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};

use AccessKind::{Read, Write};
use iced_x86::code_asm::*;
use x86_dbt::emulator::{Action, MemoryAccess};

use super::*;

/// `xor eax, eax; next: add eax, edi; dec edi; jnz next; ret`
const SUM_LOOP: &[u8] = b"\x31\xc0\x01\xf8\xff\xcf\x75\xfa\xc3";

#[test]
fn block_hook_sees_each_block_with_its_registers() {
    for threshold in THRESHOLDS {
        let seen = RefCell::new(Vec::new());
        let mut emulator = emulator(Mode::Bits64, threshold, SUM_LOOP);
        assert_eq!(emulator.call(CODE, &[100], 999).unwrap(), 5050);
        let hook = emulator.add_block_hook(.., |guest, block| {
            seen.borrow_mut().push((
                block.address - CODE,
                block.size,
                guest.register(Register::Rdi),
            ));
        });
        emulator.call(CODE, &[3], 999).unwrap();
        assert_eq!(seen.take(), [(0, 8, 3), (2, 6, 2), (2, 6, 1), (8, 1, 0)]);
        assert!(emulator.remove_hook(hook) && !emulator.remove_hook(hook));
        emulator.call(CODE, &[3], 999).unwrap();
        assert_eq!(seen.take(), []);
    }
}

#[test]
fn hooks_keep_code_translated() {
    let blocks = Cell::new(0);
    let mut emulator = emulator(Mode::Bits64, Some(0), SUM_LOOP);
    emulator.add_block_hook(CODE + 2..CODE + 8, |_, _| blocks.set(blocks.get() + 1));
    emulator.add_address_hook(CODE + 8, |_| ());
    emulator.add_memory_hook(AfterWrite, .., |_, _| ());
    emulator.call(CODE, &[10_000], u64::MAX).unwrap();
    // Only the final RET is interpreted, because its target has no code.
    let counters = emulator.jit_counters();
    assert_eq!(
        (blocks.get(), counters.units, counters.simulated),
        (9_999, 3, 1)
    );
    assert!((1..5).contains(&counters.entries));
}

#[test]
fn memory_hooks_see_whole_operands_with_their_values() {
    let code = assemble(Mode::Bits64, |a| {
        a.mov(dword_ptr(rdi + 0xffe), 0x0403_0201)?;
        a.lock().add(byte_ptr(rdi + 0xfff), 7)?;
        a.movups(xmm0, xmmword_ptr(rdi + 0xffe))?;
        a.lea(rsi, ptr(rdi + 0xffe))?;
        a.mov(ecx, 2)?;
        a.rep().movsw()?;
        a.ret()
    });
    let expected = [
        (0xffe, Write, vec![1, 2, 3, 4]),
        (0xfff, Read, vec![2]),
        (0xfff, Write, vec![9]),
        (0xffe, Read, [&[1, 9, 3, 4][..], &[0; 12]].concat()),
        (0xffe, Read, vec![1, 9]),
        (0, Write, vec![1, 9]),
        (0x1000, Read, vec![3, 4]),
        (2, Write, vec![3, 4]),
    ];
    for threshold in THRESHOLDS {
        for range in [0..0x2000, 0x1001..0x1002, 0xfff..0x1000, 3..4] {
            for kinds in [&[Read][..], &[Write], &[Read, Write]] {
                let seen = RefCell::new(Vec::new());
                let mut emulator = emulator(Mode::Bits64, threshold, &code);
                // Run once before adding hooks, so that the pages are already in the TLB.
                emulator.call(CODE, &[DATA], 99).unwrap();
                let hook = |_: &mut Emulator<'_>, access: MemoryAccess<'_>| {
                    seen.borrow_mut().push((
                        access.address - DATA,
                        access.kind,
                        access.bytes.to_vec(),
                    ));
                };
                for kind in kinds {
                    match kind {
                        Read => emulator.add_memory_hook(
                            AfterRead,
                            DATA + range.start..DATA + range.end,
                            hook,
                        ),
                        _ => emulator.add_memory_hook(
                            AfterWrite,
                            DATA + range.start..DATA + range.end,
                            hook,
                        ),
                    };
                }
                let mut expected = expected.to_vec();
                expected.retain(|(at, kind, bytes)| {
                    kinds.contains(kind) && *at < range.end && range.start < at + bytes.len() as u64
                });
                for _ in 0..40 {
                    emulator.call(CODE, &[DATA], 99).unwrap();
                    assert_eq!(seen.take(), expected);
                }
            }
        }
    }
}

#[test]
fn write_hook_stops_rep_after_current_iteration() {
    for start in [DATA, CODE + 0x100] {
        // rep stosb; ret
        let mut emulator = emulator(Mode::Bits64, Some(0), b"\xf3\xaa\xc3");
        emulator.add_memory_hook(AfterWrite, start + 9..=start + 9, |_, _| Action::Stop);
        emulator.prepare_call(CODE, &[start, 0, 0, 100]).unwrap();
        assert_eq!(
            (emulator.run(99), emulator.register(Register::Rcx)),
            (Exit::Stopped, 90)
        );
        assert_eq!(
            (emulator.run(99), emulator.instructions()),
            (Exit::Returned, 2)
        );
    }
}

#[test]
fn address_hook_runs_once_for_resumed_instruction() {
    let calls = Cell::new(0);
    let mut emulator = emulator(Mode::Bits64, Some(0), b"\xf3\xaa\xc3");
    emulator.add_address_hook(CODE, |_| {
        calls.set(calls.get() + 1);
        Action::Stop
    });
    emulator.add_memory_fault_hook(|guest, fault| {
        guest.map(fault.address, 0x1000, Protection::WRITE).unwrap();
    });
    for round in 1..3 {
        emulator.prepare_call(CODE, &[DATA, 0, 0, 0x8000]).unwrap();
        assert_eq!(
            [emulator.run(99), emulator.run(99)],
            [Exit::Stopped, Exit::Returned]
        );
        assert_eq!(calls.get(), round);
    }
}

#[test]
fn hooks_that_make_no_progress_cannot_hang_a_run() {
    let mut emulator = emulator(Mode::Bits64, None, b"\x8b\x03"); // mov eax, [rbx]
    emulator.add_memory_fault_hook(|_, _| ());
    assert_eq!(fault(emulator.run(u64::MAX)), (0, Read, false));
    emulator
        .add_memory_fault_hook(|guest, fault| guest.set_register(Register::Rbx, fault.address ^ 8));
    assert_eq!(emulator.run(100), Exit::InstructionLimit);
    emulator.add_address_hook(CODE, |guest| guest.set_register(Register::Rip, 0));
    emulator.add_address_hook(0, |guest| guest.set_register(Register::Rip, CODE));
    assert_eq!(emulator.run(100), Exit::InstructionLimit);
}

#[test]
fn panic_of_a_hook_unwinds_through_translated_code() {
    let mut emulator = emulator(Mode::Bits64, Some(0), SUM_LOOP);
    let start = emulator.snapshot();
    let hook =
        emulator.add_block_hook(.., |guest, _| assert_ne!(guest.register(Register::Rdi), 50));
    assert!(catch_unwind(AssertUnwindSafe(|| emulator.call(CODE, &[100], 999))).is_err());
    emulator.remove_hook(hook);
    emulator.restore(&start).unwrap();
    assert_eq!(emulator.call(CODE, &[100], 999).unwrap(), 5050);
}

#[test]
fn popf_reads_the_stack_once() {
    for (mode, threshold) in MODES.into_iter().zip(THRESHOLDS) {
        let reads = Cell::new(0);
        let mut emulator = emulator(mode, threshold, b"\x9c\x9d\xc3"); // pushf; popf; ret
        emulator.add_memory_hook(AfterRead, .., |_, _| reads.set(reads.get() + 1));
        emulator.call(CODE, &[], 9).unwrap();
        assert_eq!(reads.get(), 2);
    }
}

#[test]
fn random_numbers_are_unaffected_by_restores_and_hooks() {
    let mut results = Vec::new();
    for mode in MODES {
        let code = assemble(mode, |a| {
            a.mov(edi, u32::try_from(DATA).unwrap())?;
            a.mov(ecx, 5)?;
            a.rep().stosb()?;
            a.rdrand(eax)?;
            a.rdseed(edx)?;
            a.ret()
        });
        for threshold in THRESHOLDS {
            let mut emulator = emulator(mode, threshold, &code);
            emulator.prepare_call(CODE, &[]).unwrap();
            let start = emulator.snapshot();
            for stops in [0, 5, 5] {
                for _ in 0..stops {
                    assert_eq!(emulator.run(99), Exit::Stopped);
                }
                assert_eq!(emulator.run(99), Exit::Returned);
                results.push([Register::Rax, Register::Rdx].map(|name| emulator.register(name)));
                emulator.restore(&start).unwrap();
                emulator.add_memory_hook(AfterWrite, .., |_, _| Action::Stop);
            }
        }
    }
    assert_ne!(results[0][0], results[0][1]);
    assert_eq!(results, [results[0]; 12]);
}

#[test]
fn a_hook_added_at_a_stop_is_called_before_the_instruction() {
    let calls = Cell::new(0);
    let mut emulator = emulator(Mode::Bits32, None, b"\x40\xc3"); // inc eax; ret
    emulator.add_address_hook(CODE, |_| Action::Stop);
    emulator.prepare_call(CODE, &[]).unwrap();
    assert_eq!(emulator.run(10), Exit::Stopped);
    let stop = emulator.snapshot();
    emulator.add_address_hook(CODE, |_| calls.set(calls.get() + 1));
    for runs in 1..3 {
        assert_eq!((emulator.run(10), calls.get()), (Exit::Returned, runs));
        emulator.restore(&stop).unwrap();
    }
}

#[test]
fn a_replaced_function_can_return_to_itself() {
    let code = assemble(Mode::Bits32, |a| {
        a.push(u32::try_from(CODE + 5).unwrap())?;
        a.ret()
    });
    let mut emulator = emulator(Mode::Bits32, None, &code);
    emulator.add_address_hook(CODE + 5, |guest| {
        let calls = guest.register(Register::Rax) + 1;
        guest.return_to_caller(calls).unwrap();
    });
    assert_eq!(emulator.call(CODE, &[], 10).unwrap(), 2);
}

#[test]
fn coverage_edges_do_not_span_calls_or_restores() {
    for threshold in THRESHOLDS {
        let mut emulator = emulator(Mode::Bits32, threshold, b"\xeb\x00\xc3"); // jmp next; ret
        emulator.prepare_call(CODE, &[]).unwrap();
        let start = emulator.snapshot();
        emulator.reset_coverage();
        assert_eq!(emulator.run(10), Exit::Returned);
        emulator.restore(&start).unwrap();
        assert_eq!(emulator.run(10), Exit::Returned);
        emulator.call(CODE, &[], 10).unwrap();
        let counts = emulator.edges().iter().filter(|&&count| count > 0);
        assert_eq!(counts.copied().collect::<Vec<_>>(), [3, 3]);
    }
}

#[test]
fn read_hook_stop_does_not_hide_fault() {
    for threshold in THRESHOLDS {
        let mut emulator = emulator(Mode::Bits64, threshold, b"\xa4"); // movsb
        emulator.set_register(Register::Rsi, DATA);
        emulator.add_memory_hook(AfterRead, .., |_, _| Action::Stop);
        emulator.add_memory_fault_hook(|_, _| ());
        assert_eq!(fault(emulator.run(10)), (0, Write, false));
    }
}
