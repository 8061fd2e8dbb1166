//! Uses random programs to check that hooks see the same events whether code is interpreted or
//! translated, and wherever runs are interrupted.

use std::cell::{Cell, RefCell};

use iced_x86::code_asm::*;
use seeded_rng::splitmix64;
use x86_dbt::emulator::{Action, MemoryAccess};

use super::*;

/// Generates a random loop. Its 45 iterations are enough for the translator to adapt to hooked
/// accesses.
fn program(mode: Mode, mut seed: u64) -> Vec<u8> {
    assemble(mode, |a| {
        let (mut top, mut function) = (a.create_label(), a.create_label());
        a.mov(ebp, 45)?;
        a.mov(ebx, u32::try_from(DATA).unwrap())?;
        a.set_label(&mut top)?;
        for _ in 0..2 + splitmix64(&mut seed) % 24 {
            let [kind, offset, ..] = splitmix64(&mut seed).to_le_bytes();
            let offset = 0xfd0 + u32::from(offset % 96);
            let at = if mode == Mode::Bits64 {
                rbx + offset
            } else {
                ebx + offset
            };
            match kind % 14 {
                0 => a.adc(eax, dword_ptr(at))?,
                1 => a.xadd(dword_ptr(at), eax)?,
                2 => a.mov(dword_ptr(at), ebp)?,
                3 => a.cmp(byte_ptr(at), al)?,
                4 => a.call(function)?,
                5 => a.syscall()?,
                6 => a.rdtsc()?,
                7 => a.cvtsi2sd(xmm0, dword_ptr(at))?,
                8 => a.movups(xmmword_ptr(at), xmm0)?,
                9 => {
                    a.fild(dword_ptr(at))?;
                    a.fstp(dword_ptr(at))?;
                }
                10 => {
                    a.lea(edi, ptr(at))?;
                    a.mov(ecx, 3)?;
                    a.rep().stosd()?;
                }
                11 => a.cmpxchg8b(qword_ptr(at))?,
                _ => {
                    let mut over = a.create_label();
                    a.jp(over)?;
                    a.rol(eax, 3)?;
                    a.set_label(&mut over)?;
                    a.nop()?;
                }
            }
        }
        a.dec(ebp)?;
        a.jnz(top)?;
        a.set_label(&mut function)?;
        a.add(eax, ebp)?;
        a.ret()
    })
}

fn registers(guest: &Emulator<'_>) -> String {
    let values = [Register::Rax, Register::Rip, Register::Rflags].map(|r| guest.register(r));
    format!(
        "{values:x?} {} {:x} {:x}",
        guest.instructions(),
        guest.fpu().xmm(0),
        guest.fpu().fip()
    )
}

/// Calls `code` and returns a log of its hook events and its result. If `seed` is given, execution
/// is randomly stopped and rolled back.
fn trace(
    mode: Mode,
    code: &[u8],
    hooks: u64,
    threshold: Option<u32>,
    seed: Option<u64>,
) -> Vec<String> {
    let (events, state) = (RefCell::new(Vec::new()), Cell::new(seed));
    let random = || {
        let mut seed = state.get()?;
        let value = splitmix64(&mut seed);
        state.set(Some(seed));
        Some(value)
    };
    let log = |event: String| {
        events.borrow_mut().push(event);
        if random().is_some_and(|value| value % 16 == 0) {
            Action::Stop
        } else {
            Action::Continue
        }
    };
    let access = |guest: &mut Emulator<'_>, access: MemoryAccess<'_>| {
        log(format!(
            "{access:x?} {:x} {}",
            guest.register(Register::Rip),
            guest.instructions()
        ))
    };
    let mut emulator = emulator(mode, threshold, code);
    emulator.add_system_call_hook(|guest, _, _| log(registers(guest)));
    if hooks & 1 != 0 {
        emulator.add_block_hook(.., |guest, block| {
            log(format!("{block:x?} {}", registers(guest)))
        });
    }
    if hooks & 2 != 0 {
        emulator.add_memory_hook(AfterRead, DATA + 0x1000.., access);
    }
    if hooks & 4 != 0 {
        emulator.add_memory_hook(AfterWrite, .., access);
    }
    if hooks & 8 != 0 {
        for address in (CODE..).step_by(7).take(20) {
            emulator.add_address_hook(address, |guest| log(registers(guest)));
        }
    }
    if hooks & 16 != 0 {
        emulator.add_instruction_hook(.., |guest, at| log(format!("{at:x?} {}", registers(guest))));
    }
    emulator.prepare_call(CODE, &[]).unwrap();
    loop {
        if random().is_some_and(|value| value % 4 == 0) {
            let (snapshot, length) = (emulator.snapshot(), events.borrow().len());
            let _ = emulator.run(70);
            emulator.restore(&snapshot).unwrap();
            events.borrow_mut().truncate(length);
        }
        match emulator.run(random().map_or(u64::MAX, |value| value % 150)) {
            Exit::Returned => break,
            Exit::Stopped | Exit::InstructionLimit => {}
            exit => panic!("{exit}"),
        }
    }
    log(format!(
        "{} {:x?}",
        registers(&emulator),
        emulator.read_vec(DATA + 0xfd0, 128)
    ));
    events.take()
}

#[test]
fn hooks_do_not_depend_on_translation_limits_stops_or_snapshots() {
    for seed in 0..test_support::sized(8, 96) {
        for mode in MODES {
            let code = program(mode, seed);
            let expected = trace(mode, &code, seed, None, None);
            assert_eq!(
                expected.last(),
                trace(mode, &code, 0, None, None).last(),
                "seed {seed}"
            );
            for (threshold, stops) in [(Some(0), None), (Some(3), Some(seed)), (None, Some(seed))] {
                let found = trace(mode, &code, seed, threshold, stops);
                for (found, expected) in found.iter().zip(&expected) {
                    assert_eq!(
                        found, expected,
                        "seed {seed}, {mode:?}, {threshold:?}, {stops:?}"
                    );
                }
                assert_eq!(found.len(), expected.len());
            }
        }
    }
}
