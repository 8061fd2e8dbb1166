//! Tests stores to the data on a page with code.

use std::cell::Cell;

use iced_x86::code_asm::*;
use x86_dbt::debug::{StopReason, WatchKind, WatchedAddress, Watchpoint};
use x86_dbt::emulator::{Emulator, MemoryEvent, Mode, Protection};
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Isolated, Vendor};

use crate::common::{CODE, Guest, assembled, dirty_pages};

const START: u64 = CODE + 0x123;

/// Returns a guest that is about to run `body` in an endless loop, and the end of its code.
fn looping(bits: u32, body: impl FnOnce(&mut CodeAssembler)) -> (Guest, u64) {
    let empty = |_: &mut CodeAssembler| ();
    let mut guest = match bits {
        16 => Guest::real_mode(empty),
        32 => Guest::protected_mode(empty),
        _ => Guest::long_mode(empty),
    };
    let code = assembled(bits, START, |a| {
        body(a);
        a.inc(ecx).unwrap();
        // The bytes after a conditional branch could be instructions.
        a.jne(START).unwrap();
    });
    guest.load(START, &code);
    let mut registers = guest.cpu.registers();
    registers.rip = START;
    guest.cpu.set_registers(&registers);
    (guest, START + code.len() as u64)
}

fn set_gpr(guest: &mut Guest, number: usize, value: u64) {
    let mut registers = guest.cpu.registers();
    registers.gpr[number] = value;
    guest.cpu.set_registers(&registers);
}

/// Returns a guest that counts in a variable, in iterations of three instructions.
fn counter(bits: u32, place: fn(u64) -> u64) -> (Guest, u64) {
    let operand = match bits {
        16 => dword_ptr(si),
        32 => dword_ptr(esi),
        _ => dword_ptr(rsi),
    };
    let (mut guest, end) = looping(bits, |a| a.inc(operand).unwrap());
    set_gpr(&mut guest, 6, place(end));
    (guest, place(end))
}

/// Runs 60,000 instructions, of which few may write through the interpreter.
fn run_fast(guest: &mut Guest) {
    assert_eq!(guest.run_for(60_000), ExitReason::Deadline);
    let slow = guest.cpu.counters().traced_writes;
    assert!(slow < 300, "{slow}");
}

#[test]
fn variables_and_stacks_stay_in_translated_code() {
    for bits in [16, 32, 64] {
        for place in [|_| START - 4, |end| end, |_| CODE, |_| CODE + 0xffc] {
            let (mut guest, variable) = counter(bits, place);
            run_fast(&mut guest);
            assert_eq!(guest.read_u32(variable), 20_000);
        }
        // push rcx; push rcx; pop rax; pop rdx
        let (mut guest, _) = looping(bits, |a| a.db(b"\x51\x51\x58\x5a").unwrap());
        set_gpr(&mut guest, 4, START);
        run_fast(&mut guest);
        assert_eq!([guest.gpr(0), guest.gpr(2)], [9999; 2]);
    }
}

#[test]
fn one_base_register_reaches_variables_on_both_sides() {
    let (mut guest, _) = looping(64, |a| {
        a.inc(dword_ptr(rsi - 4)).unwrap();
        a.inc(dword_ptr(rsi + 40)).unwrap();
    });
    set_gpr(&mut guest, 6, START);
    run_fast(&mut guest);
    assert_eq!(
        [START - 4, START + 40].map(|at| guest.read_u32(at)),
        [15_000; 2]
    );
}

#[test]
fn a_store_that_reaches_one_byte_of_code_changes_it() {
    let (mut guest, _) = looping(64, |a| {
        a.mov(qword_ptr(rsi), rax).unwrap();
        a.inc(rsi).unwrap();
    });
    set_gpr(&mut guest, 0, u64::from_le_bytes([0xf4; 8]));
    set_gpr(&mut guest, 6, START - 207);
    assert_eq!((guest.run(), guest.gpr(1)), (ExitReason::Halt, 201));
}

#[test]
fn a_variable_can_become_code_during_a_run() {
    const FUNCTION: u64 = CODE + 0x800;
    let (mut guest, _) = looping(64, |a| {
        let mut skip = a.create_label();
        a.mov(dword_ptr(FUNCTION + 1), ecx).unwrap();
        a.cmp(ecx, 200).unwrap();
        a.jb(skip).unwrap();
        a.call(FUNCTION).unwrap();
        a.set_label(&mut skip).unwrap();
    });
    // add eax, 0; ret
    guest.load(FUNCTION, b"\x05\0\0\0\0\xc3");
    guest.run_for(200 * 5 + 100 * 8);
    assert_eq!(guest.gpr(0), (200..300).sum::<u64>());
}

#[test]
fn checkpoints_dirty_logs_and_watchpoints_see_the_store() {
    let (mut guest, variable) = counter(64, |_| START - 4);
    run_fast(&mut guest);
    let checkpoint = guest.cpu.ram().checkpoint();
    for _ in 0..2 {
        run_fast(&mut guest);
        assert_eq!(guest.cpu.ram().restore(checkpoint), Some(1));
        assert_eq!(guest.read_u32(variable), 20_000);
    }
    let (mut cpu, memory) = guest.tracked();
    for _ in 0..2 {
        cpu.resume(&mut Isolated, 3000);
        assert!(dirty_pages(&memory).contains(&1));
    }
    assert!(cpu.counters().traced_writes < 300);
    let (start, kind) = (WatchedAddress::Physical(variable), WatchKind::Write);
    guest.cpu.debug_mut().add_watchpoint(Watchpoint {
        start,
        length: 1,
        kind,
    });
    assert!(matches!(
        guest.run(),
        ExitReason::Debug(StopReason::Watch { .. })
    ));
    assert_eq!(guest.read_u32(variable), 20_001);
}

#[test]
fn another_processor_sees_the_store_to_its_code() {
    let (mut guest, variable) = counter(64, |_| CODE + 0x800);
    // mov eax, 0; hlt
    guest.load(variable - 1, b"\xb8\0\0\0\0\xf4");
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0);
    let mut other = Cpu::new(cpuid, guest.cpu.ram().clone()).unwrap();
    let mut state = guest.cpu.state();
    state.registers.rip = variable - 1;
    for round in 1..4 {
        guest.run_for(3000);
        other.set_state(&state);
        assert_eq!(other.resume(&mut Isolated, 10), ExitReason::Halt);
        assert_eq!(other.registers().gpr[0], round * 1000);
    }
}

#[test]
fn a_memory_hook_sees_each_store() {
    let stores = Cell::new(0);
    let mut emulator = Emulator::new(Mode::Bits64).unwrap();
    emulator.map(CODE, 0x1000, Protection::all()).unwrap();
    // again: mov [rsi], edi; dec edi; jnz again; ret
    emulator
        .write(CODE, b"\x89\x3e\xff\xcf\x75\xfa\xc3")
        .unwrap();
    emulator.map_stack(1 << 16).unwrap();
    emulator.call(CODE, &[500, START], 10_000).unwrap();
    emulator.add_memory_hook(MemoryEvent::AfterWrite, START..=START, |_, _| {
        stores.set(stores.get() + 1);
    });
    emulator.call(CODE, &[500, START], 10_000).unwrap();
    assert_eq!(stores.get(), 500);
}
