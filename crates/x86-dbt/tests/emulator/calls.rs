//! Tests of function calls, register access and exit reasons.

use iced_x86::code_asm::*;
use x86_dbt::Vector;
use x86_dbt::emulator::{Error, SystemCall};

use super::*;

#[test]
fn arguments_follow_the_system_v_abi() {
    for (mode, word, in_registers) in [(Mode::Bits32, 4, 0), (Mode::Bits64, 8, 6)] {
        for count in 0..10 {
            let arguments: Vec<u64> = (100..100 + count).collect();
            let mut emulator = emulator(mode, None, b"\xc3");
            let before = emulator.register(Register::Rsp);
            emulator.prepare_call(CODE, &arguments).unwrap();
            let first_on_stack = emulator.register(Register::Rsp) + word;
            assert_eq!(first_on_stack % 16, 0);
            use Register::{R8, R9, Rcx, Rdi, Rdx, Rsi};
            for (index, &value) in arguments.iter().enumerate() {
                let found = match index.checked_sub(in_registers) {
                    None => emulator.register([Rdi, Rsi, Rdx, Rcx, R8, R9][index]),
                    Some(slot) => emulator
                        .read_vec(first_on_stack + slot as u64 * word, 1)
                        .unwrap()[0]
                        .into(),
                };
                assert_eq!((found, emulator.argument(index).unwrap()), (value, value));
            }
            assert_eq!(emulator.run(1), Exit::Returned);
            assert_eq!(emulator.register(Register::Rsp), before);
        }
    }
}

#[test]
fn invalid_calls_are_rejected() {
    let mut emulator = emulator(Mode::Bits32, None, b"\xc3");
    assert!(matches!(
        emulator.call(CODE, &[1 << 32], 9),
        Err(Error::TooWide(_))
    ));
    emulator
        .call(CODE, &[u64::MAX, u32::MAX.into()], 9)
        .unwrap();
    emulator.set_register(Register::Rsp, 0);
    assert!(matches!(
        emulator.call(CODE, &[], 9),
        Err(Error::NoStack(0))
    ));
}

#[test]
fn abandoned_calls_do_not_exhaust_the_stack() {
    // push rax; ud2
    let mut emulator = emulator(Mode::Bits64, None, b"\x50\x0f\x0b");
    for _ in 0..200 {
        emulator.prepare_call(CODE, &[]).unwrap();
        assert_eq!(emulator.run(9), Exit::Exception(Vector::InvalidOpcode));
    }
}

#[test]
fn call_returns_when_all_addresses_are_mapped() {
    let mut emulator = Emulator::new(Mode::Bits32).unwrap();
    emulator.map(0, 1 << 32, Protection::all()).unwrap();
    emulator.write(0, b"\x8b\x44\x24\x04\xc2\x04\x00").unwrap(); // mov eax, [esp+4]; ret 4
    for stack in [0x8000, 0] {
        emulator.set_register(Register::Rsp, stack);
        for value in 0..40 {
            assert_eq!(emulator.call(0, &[value], 1_000).unwrap(), value);
        }
    }
}

#[test]
fn exception_exit_leaves_rip_at_faulting_instruction() {
    let cases: [(&[u8], Vector); 8] = [
        (b"\xf7\xf1", Vector::DivideError),
        (b"\xf1", Vector::Debug),
        (b"\xcc", Vector::Breakpoint),
        (b"\x0f\x0b", Vector::InvalidOpcode),
        // HLT, IN, CLI and MOV from CR3.
        (b"\xf4", Vector::GeneralProtection),
        (b"\xec", Vector::GeneralProtection),
        (b"\xfa", Vector::GeneralProtection),
        (b"\x0f\x20\xd8", Vector::GeneralProtection),
    ];
    for mode in MODES {
        for (code, vector) in cases {
            let mut emulator = emulator(mode, Some(0), &[b"\x90", code].concat());
            for _ in 0..3 {
                assert_eq!(emulator.run(99), Exit::Exception(vector));
                assert_eq!(
                    (emulator.register(Register::Rip), emulator.instructions()),
                    (CODE + 1, 1)
                );
            }
        }
    }
}

#[test]
fn trap_flag_ends_a_run_after_each_instruction() {
    let mut emulator = emulator(Mode::Bits64, None, &[0x90; 8]);
    emulator.set_register(Register::Rflags, 0x100);
    for (count, limit) in [(1, 99), (2, 1), (3, 99)] {
        assert_eq!(emulator.run(limit), Exit::Exception(Vector::Debug));
        assert_eq!(emulator.register(Register::Rip), CODE + count);
    }
}

#[test]
fn system_calls_complete_before_they_are_reported() {
    let cases: [(Mode, &[u8], SystemCall); 4] = [
        (Mode::Bits64, b"\x48\x0f\x05", SystemCall::Syscall),
        (Mode::Bits32, b"\x0f\x05", SystemCall::Syscall),
        (Mode::Bits32, b"\x0f\x34", SystemCall::Sysenter),
        (Mode::Bits32, b"\xcd\x80", SystemCall::Interrupt(0x80)),
    ];
    for (mode, code, expected) in cases {
        for threshold in THRESHOLDS {
            let mut emulator = emulator(mode, threshold, &[code, b"\xc3"].concat());
            assert_eq!(emulator.run(99), Exit::SystemCall(expected));
            let next = CODE + code.len() as u64;
            assert_eq!(emulator.register(Register::Rip), next);
            assert_eq!(
                emulator.register(Register::Rcx) == next,
                mode == Mode::Bits64
            );
            emulator.add_system_call_hook(move |guest, call, _| {
                assert_eq!(call, expected);
                guest.set_register(Register::Rax, 77);
            });
            assert_eq!(emulator.call(CODE, &[], 99).unwrap(), 77);
            assert_eq!(emulator.instructions(), 3);
        }
    }
}

#[test]
fn segment_bases_survive_a_reload_of_the_selector() {
    let code = assemble(Mode::Bits32, |a| {
        for segment in [ds, fs, gs] {
            a.push(segment)?;
            a.pop(segment)?;
        }
        a.mov(eax, dword_ptr(4).fs())?;
        a.add(eax, dword_ptr(4).gs())?;
        a.ret()
    });
    let mut emulator = emulator(Mode::Bits32, Some(0), &code);
    emulator.add_memory_hook(AfterRead, ..CODE, |_, access| -> () {
        panic!("the GDT is visible: {access:?}")
    });
    emulator.write(DATA + 4, &[1, 0, 0, 0, 20]).unwrap();
    emulator.set_register(Register::FsBase, DATA);
    emulator.set_register(Register::GsBase, DATA + 4);
    assert_eq!(emulator.call(CODE, &[], 99).unwrap(), 21);
}

#[test]
fn initial_fpu_state_matches_abi() {
    // sqrtsd xmm0, xmm0; ret
    let mut emulator = emulator(Mode::Bits64, Some(0), b"\xf2\x0f\x51\xc0\xc3");
    // The expected values are from section 3.4.1 of the AMD64 ABI.
    assert_eq!(
        (emulator.fpu().fcw(), emulator.fpu().mxcsr()),
        (0x37f, 0x1f80)
    );
    emulator.fpu_mut().set_xmm(0, 2_f64.to_bits().into());
    emulator.call(CODE, &[], 99).unwrap();
    assert_eq!(emulator.fpu().xmm(0), 2_f64.sqrt().to_bits().into());
}

#[test]
fn run_until_stops_in_translated_code() {
    // inc eax; inc ebx; jmp back
    let mut emulator = emulator(Mode::Bits32, Some(0), b"\x40\x43\xeb\xfc");
    assert_eq!(emulator.run(300), Exit::InstructionLimit);
    assert_eq!(emulator.run_until(CODE + 1, 300), Exit::Reached);
    assert_eq!(
        [Register::Rax, Register::Rbx].map(|r| emulator.register(r)),
        [101, 100]
    );
    assert_eq!(emulator.run(300), Exit::InstructionLimit);
    assert_eq!(emulator.instructions(), 601);
}

#[test]
fn floating_point_results_do_not_fill_the_x87_stack() {
    for (mode, threshold) in MODES.into_iter().zip(THRESHOLDS) {
        let mut emulator = emulator(mode, threshold, b"\xd9\xe8\xc3"); // fld1; ret
        for _ in 0..10 {
            emulator.call(CODE, &[], 9).unwrap();
            assert_eq!(&emulator.fpu().st(0), b"\0\0\0\0\0\0\0\x80\xff\x3f");
        }
    }
}

#[test]
fn call_preserves_the_red_zone_of_stopped_code() {
    // mov [rsp+32], rdi; ret
    let mut emulator = emulator(Mode::Bits64, None, b"\x48\x89\x7c\x24\x20\xc3");
    let red_zone = emulator.register(Register::Rsp) - 128;
    emulator.write(red_zone, &[7; 128]).unwrap();
    emulator.call(CODE, &[1], 9).unwrap();
    assert_eq!(emulator.read_vec(red_zone, 128).unwrap(), [7; 128]);
}

#[test]
fn call_resets_compatibility_mode() {
    // push 0x23; push CODE + 9; retfq; int3; then the function: mov rax, rdi; ret
    let code = b"\x6a\x23\x68\x09\0\x01\0\x48\xcb\xcc\x48\x89\xf8\xc3";
    for threshold in THRESHOLDS {
        let mut emulator = emulator(Mode::Bits64, threshold, code);
        emulator.set_register(Register::Rsp, DATA + 0x1000);
        assert!(emulator.call(CODE, &[], 10).is_err());
        assert_eq!(emulator.register(Register::Rip), CODE + 9);
        assert_eq!(emulator.call(CODE + 10, &[1 << 40], 10).unwrap(), 1 << 40);
    }
}
