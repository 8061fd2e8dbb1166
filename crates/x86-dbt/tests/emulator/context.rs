//! Tests what hooks can do to the emulator, and how the guest resumes after them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use Register::{R14, Rax, Rbx, Rcx, Rdi, Rip, Rsp};
use x86_dbt::Vector;
use x86_dbt::emulator::MemoryEvent::{BeforeRead, BeforeWrite};
use x86_dbt::emulator::{Action, Error};

use super::*;

/// Yields an interpreting and a translating emulator for 64-bit `code`.
fn both<'h>(code: &[u8]) -> impl Iterator<Item = Emulator<'h>> {
    (THRESHOLDS.into_iter()).map(|threshold| emulator(Mode::Bits64, threshold, code))
}

#[test]
fn hooks_come_in_the_order_address_block_instruction() {
    let seen = RefCell::new(Vec::new());
    let log = |kind, address, size| seen.borrow_mut().push((kind, address - CODE, size));
    // xor eax, eax; nop; ret
    for mut emulator in both(b"\x31\xc0\x90\xc3") {
        emulator.add_instruction_hook(..CODE + 3, |_, it| log('i', it.address, it.size));
        emulator.add_block_hook(.., |_, it| log('b', it.address, it.size));
        emulator.add_address_hook(CODE, |_| log('a', CODE, 0));
        emulator.call(CODE, &[], 99).unwrap();
        assert_eq!(
            seen.take(),
            [('a', 0, 0), ('b', 0, 4), ('i', 0, 2), ('i', 2, 1)]
        );
    }
}

#[test]
fn registers_and_data_change_without_leaving_translated_code() {
    // next: add rax, rbx; add rax, r14; add al, [rsi]; dec edi; jnz next; ret
    let code = b"\x48\x01\xd8\x4c\x01\xf0\x02\x06\xff\xcf\x75\xf4\xc3";
    let mut emulator = emulator(Mode::Bits64, Some(0), code);
    emulator.add_instruction_hook(CODE..=CODE, |it, _| {
        let count = it.register(Rdi);
        it.set_register(Rbx, count << 8);
        it.set_register(R14, count << 32);
        it.write(DATA, &[(count == 1).into()]).unwrap();
    });
    let sum = emulator.call(CODE, &[100, DATA], 999).unwrap();
    assert_eq!(sum, 5050 << 32 | 5050 << 8 | 9);
    assert!(emulator.jit_counters().entries < 5);
}

#[test]
fn a_hook_skips_or_rewrites_its_instruction() {
    // mov al, 1; ud2; add al, 2; ret
    for mut emulator in both(b"\xb0\x01\x0f\x0b\x04\x02\xc3") {
        emulator.add_instruction_hook(.., |it, at| match at.address - CODE {
            2 => it.set_register(Rip, at.address + at.size as u64),
            4 => {
                let addend = it.read_vec(CODE + 5, 1).unwrap()[0];
                it.write(CODE + 5, &[addend + 1]).unwrap();
            }
            _ => {}
        });
        for expected in 4..8 {
            assert_eq!(emulator.call(CODE, &[], 99).unwrap(), expected);
        }
    }
}

#[test]
fn setting_rip_restarts_an_instruction_that_faulted() {
    let calls = Cell::new(0);
    // mov rax, [rdi]
    for mut emulator in both(b"\x48\x8b\x07") {
        emulator.add_address_hook(CODE, |_| calls.set(calls.get() + 1));
        emulator.add_block_hook(.., |_, _| calls.set(calls.get() + 10));
        emulator.add_instruction_hook(.., |_, _| calls.set(calls.get() + 100));
        for pointer in [0, 8, DATA, DATA] {
            emulator.set_register(Rip, CODE);
            emulator.set_register(Rdi, pointer);
            for _ in 0..2 {
                assert_eq!(
                    emulator.run_until(CODE + 3, 9) == Exit::Reached,
                    pointer == DATA
                );
            }
            assert_eq!(calls.take(), 111);
        }
    }
}

#[test]
fn code_that_is_mapped_on_demand_is_reported_once() {
    let calls = Cell::new(0);
    for mut emulator in both(b"") {
        emulator.add_address_hook(0, |_| calls.set(calls.get() + 1));
        emulator.add_instruction_hook(.., |_, _| calls.set(calls.get() + 10));
        emulator.add_memory_fault_hook(|it, _| {
            it.map(0, 0x1000, Protection::EXECUTE).unwrap();
            it.write(0, b"\xc3").unwrap();
        });
        emulator.call(0, &[], 9).unwrap();
        assert_eq!(calls.take(), 11);
    }
}

#[test]
fn hooks_add_and_remove_hooks() {
    for mut emulator in both(b"\x90\x90\x90\x90\x90\xc3") {
        let (seen, tracer) = (Rc::new(RefCell::new(Vec::new())), Rc::new(Cell::new(None)));
        let trace = Rc::clone(&seen);
        emulator.add_address_hook(CODE + 1, move |it| {
            let (trace, own) = (Rc::clone(&trace), Rc::clone(&tracer));
            tracer.set(Some(it.add_instruction_hook(.., move |it, at| {
                if at.address == CODE + 3 {
                    assert!(it.remove_hook(own.get().unwrap()));
                }
                trace.borrow_mut().push(at.address - CODE);
            })));
        });
        for _ in 0..3 {
            emulator.call(CODE, &[], 99).unwrap();
            assert_eq!(seen.take(), [1, 2, 3]);
        }
    }
}

/// `push rdi; call 0x1_0800; pop rcx; add eax, ecx; ret`
const CALLS_IMPORT: &[u8] = b"\x57\xe8\xfa\x07\0\0\x59\x01\xc8\xc3";
const IMPORT: u64 = CODE + 0x800;

#[test]
fn a_replaced_function_calls_the_guest_recursively() {
    let has_hit_limit = Cell::new(false);
    for mut emulator in both(CALLS_IMPORT) {
        emulator.map_stack(1 << 16).unwrap();
        emulator.add_address_hook(IMPORT, |it| {
            let inner = it.argument(0).unwrap().checked_sub(1);
            let sum = inner.map_or(Ok(0), |inner| it.call(CODE, &[inner], 99));
            if let Err(Error::NoReturn { exit, .. }) = sum {
                has_hit_limit.set(exit == Exit::NestingLimit);
            }
            it.return_to_caller(sum.unwrap_or(0)).unwrap();
        });
        assert_eq!(emulator.call(CODE, &[10], 6).unwrap(), 55);
        assert_eq!((emulator.instructions(), has_hit_limit.take()), (55, false));
        assert_eq!(
            emulator.call(CODE, &[100], 99).unwrap(),
            (37..=100).sum::<u64>()
        );
        assert!(has_hit_limit.take());
    }
}

#[test]
fn a_stopped_call_survives_an_inner_one() {
    for mut emulator in both(CALLS_IMPORT) {
        emulator.write(CODE + 0x100, b"\x6a\x09\x58\xc3").unwrap(); // push 9; pop rax; ret
        emulator.add_address_hook(IMPORT, |_| Action::Stop);
        let top = emulator.register(Rsp);
        assert!(emulator.call(CODE, &[5], 99).is_err());
        for _ in 0..2 {
            assert_eq!(emulator.call(CODE + 0x100, &[], 99).unwrap(), 9);
        }
        emulator.return_to_caller(100).unwrap();
        assert_eq!(emulator.run(99), Exit::Returned);
        assert_eq!([Rax, Rsp].map(|it| emulator.register(it)), [105, top]);
        // Stopped calls that are never continued do not exhaust the stack.
        for _ in 0..200 {
            emulator.prepare_call(CODE, &[]).unwrap();
            assert_eq!(emulator.run(99), Exit::Stopped);
        }
    }
}

#[test]
fn a_rewritten_block_reports_all_that_runs() {
    // mov byte [CODE + 7], "mov eax, imm32"; four NOPs; int3; three times inc ebx
    let code = b"\xc6\x05\x07\0\x01\0\xb8\x90\x90\x90\x90\xcc\x43\x43\x43";
    for threshold in THRESHOLDS {
        let blocks = RefCell::new(Vec::new());
        let mut emulator = emulator(Mode::Bits32, threshold, code);
        emulator.add_block_hook(.., |_, it| {
            blocks.borrow_mut().push((it.address - CODE, it.size));
        });
        assert_eq!(emulator.run_until(CODE + 15, 99), Exit::Reached);
        assert_eq!(blocks.take(), [(0, 12), (12, 3)]);
    }
}

#[test]
fn memory_hooks_change_what_is_read_and_where_it_is_written() {
    // add dword [rdi], 2; mov eax, [rdi + 4]; ret
    for mut emulator in both(b"\x83\x07\x02\x8b\x47\x04\xc3") {
        emulator.add_memory_hook(BeforeRead, DATA..=DATA, |it, _| {
            it.write(DATA, &[40]).unwrap();
        });
        emulator.add_memory_hook(BeforeWrite, DATA..=DATA, |it, access| {
            assert_eq!(
                (it.read_vec(DATA, 1).unwrap()[0], access.value()),
                (40, Some(42))
            );
            // Give the page another frame.
            it.unmap(DATA, 0x1000).unwrap();
            it.map_anywhere(1, Protection::READ).unwrap();
            it.map(DATA, 0x1000, Protection::WRITE).unwrap();
            it.write(DATA + 4, &[7]).unwrap();
        });
        for _ in 0..40 {
            assert_eq!(emulator.call(CODE, &[DATA], 99).unwrap(), 7);
            assert_eq!(emulator.read_vec(DATA, 1).unwrap(), [42]);
        }
    }
}

#[test]
fn a_jump_or_a_restore_abandons_the_instruction() {
    let (start, restores) = (RefCell::new(None), Cell::new(0));
    // inc eax; add [rdi], eax; inc eax; ret
    for mut emulator in both(b"\xff\xc0\x01\x07\xff\xc0\xc3") {
        emulator.prepare_call(CODE, &[DATA]).unwrap();
        start.replace(Some(emulator.snapshot()));
        emulator.add_memory_hook(BeforeWrite, DATA..=DATA, |it, _| {
            match restores.replace(restores.get() + 1) {
                0..3 => it.restore(start.borrow().as_ref().unwrap()).unwrap(),
                _ => it.set_register(Rip, CODE + 6),
            }
        });
        assert_eq!(emulator.run(99), Exit::Returned);
        assert_eq!((emulator.register(Rax), emulator.instructions()), (9, 2));
        assert_eq!(
            (emulator.read_vec(DATA, 1).unwrap()[0], restores.take()),
            (0, 4)
        );
    }
}

#[test]
fn a_fault_has_the_size_and_value_of_its_store() {
    // mov word [rdi], 0x1234
    for mut emulator in both(b"\x66\xc7\x07\x34\x12") {
        emulator.set_register(Rdi, DATA + 0x1fff);
        let Exit::MemoryFault(it) = emulator.run(99) else {
            panic!("no fault")
        };
        assert_eq!(
            (it.address, it.size, it.value),
            (DATA + 0x2000, 2, Some(0x1234))
        );
    }
}

#[test]
fn exception_hooks_tell_traps_apart() {
    let seen = RefCell::new(Vec::new());
    // int3; int1; div ecx; ud2
    for mut emulator in both(b"\xcc\xf1\xf7\xf1\x0f\x0b") {
        emulator.set_register(Register::Rflags, 0x100);
        emulator.add_exception_hook(|it, caught| {
            let offset = caught.return_address - CODE;
            seen.borrow_mut()
                .push((caught.vector as u8, offset, caught.is_single_step));
            it.set_register(Rip, caught.return_address);
            it.set_register(Rcx, (caught.vector == Vector::DivideError).into());
        });
        assert_eq!(emulator.run(99), Exit::Exception(Vector::InvalidOpcode));
        let expected = [
            (3, 1, false),
            (1, 2, false),
            (0, 2, false),
            (1, 4, true),
            (6, 4, false),
        ];
        assert_eq!(seen.take(), expected);
    }
}

#[test]
fn hooks_answer_cpuid_rdtsc_and_ports() {
    // cpuid; rdtsc; in al, 7; add eax, ebx; ret
    for mut emulator in both(b"\x0f\xa2\x0f\x31\xe4\x07\x01\xd8\xc3") {
        assert!(emulator.call(CODE, &[], 99).is_err());
        emulator.add_cpuid_hook(|_, query| query.result[1] = query.leaf << 16);
        emulator.add_rdtsc_hook(|_, tsc| tsc.value = 0x200);
        emulator.add_port_hook(7..=7, |_, access| access.value = 1);
        assert_eq!(emulator.call(CODE, &[], 99).unwrap(), 0x8_0201);
    }
}

#[test]
fn a_timeout_or_a_kick_ends_an_endless_run() {
    for mut emulator in both(b"\xeb\xfe") {
        let kicker = emulator.kicker();
        std::thread::spawn(move || kicker.kick());
        assert_eq!(emulator.run(u64::MAX), Exit::Kicked);
        emulator.set_timeout(Some(Duration::from_millis(1)));
        assert_eq!(emulator.run(u64::MAX), Exit::Timeout);
        // A nested run has the outer run's deadline.
        emulator.write(CODE + 2, b"\xeb\xfe").unwrap();
        emulator.add_address_hook(CODE, |it| {
            it.set_timeout(None);
            assert!(it.call(CODE + 2, &[], u64::MAX).is_err());
        });
        assert_eq!(emulator.run(u64::MAX), Exit::Timeout);
    }
}

#[test]
fn a_kick_ends_the_runs_that_wait_for_a_hook() {
    // nop; jmp $; jmp $
    for mut emulator in both(b"\x90\xeb\xfe\xeb\xfe") {
        emulator.add_address_hook(CODE, |it| assert!(it.call(CODE + 3, &[], 1 << 30).is_err()));
        emulator.add_address_hook(CODE + 3, |it| it.kicker().kick());
        assert_eq!(emulator.run(1 << 20), Exit::Kicked);
    }
}
