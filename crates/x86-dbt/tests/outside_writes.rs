//! Externally modified code takes effect once its page is remapped or, without paging, once
//! external writes are announced.

use crate::common::{CODE, Guest};
use iced_x86::code_asm::*;
use x86_dbt::{Exit, Ram, Segment};

/// A function, `add rbx, n; ret`.
const FUNCTION: u64 = 0x6000;

fn function(n: u8) -> [u8; 5] {
    [0x48, 0x83, 0xc3, n, 0xc3]
}

fn tell_nobody(guest: &mut Guest, after: Option<u32>) {
    let ram = Ram::new(guest.memory.clone()).unwrap();
    guest.cpu.set_ram(ram.with_outside_writes());
    guest.cpu.set_translation(after);
}

#[test]
fn modified_code_runs_after_remap() {
    for after in [None, Some(1)] {
        let mut guest = Guest::long_mode(|a| {
            let mut again = a.create_label();
            a.set_label(&mut again).unwrap();
            a.mov(rax, cr3).unwrap();
            a.mov(cr3, rax).unwrap();
            a.mov(ecx, 40).unwrap();
            let mut call = a.create_label();
            a.set_label(&mut call).unwrap();
            a.call(FUNCTION).unwrap();
            a.dec(ecx).unwrap();
            a.jne(call).unwrap();
            a.hlt().unwrap();
            a.jmp(again).unwrap();
        });
        tell_nobody(&mut guest, after);
        let mut expected = 0;
        for n in 1..100u8 {
            guest.load(FUNCTION, &function(n));
            guest.cpu.wake();
            assert_eq!(guest.run(), Exit::Halt);
            expected += 40 * u64::from(n);
            assert_eq!(guest.gpr(3), expected, "round {n}, after {after:?}");
        }
        let decoded = guest.cpu.stats().blocks_decoded;
        assert!(decoded < 400, "other code stays: {decoded}");
    }
}

#[test]
fn guest_changes_do_not_force_redecode() {
    let mut guest = Guest::long_mode(|a| {
        a.mov(byte_ptr(FUNCTION + 3), 5).unwrap();
        a.mov(rax, cr3).unwrap();
        a.mov(cr3, rax).unwrap();
        a.call(FUNCTION).unwrap();
        a.call(FUNCTION + 0x100).unwrap();
        a.hlt().unwrap();
        a.jmp(CODE).unwrap();
    });
    tell_nobody(&mut guest, None);
    guest.load(FUNCTION, &function(1));
    guest.load(FUNCTION + 0x100, &function(2));
    for round in 1..10 {
        guest.cpu.wake();
        guest.run();
        assert_eq!(guest.gpr(3), round * 7);
    }
    let stats = guest.cpu.stats();
    assert_eq!(
        stats.blocks_invalidated,
        9 - 1,
        "the first write comes before the first call"
    );
}

#[test]
fn announced_external_writes_work_without_paging() {
    for after in [None, Some(1)] {
        let mut guest = Guest::long_mode(|a| a.hlt().unwrap());
        tell_nobody(&mut guest, after);
        guest.cpu.init();
        for n in 1..50u8 {
            // add bx, n; hlt
            guest.load(0x7c00, &[0x83, 0xc3, n, 0xf4]);
            let mut state = guest.cpu.state();
            state.segments[1] = Segment::real(0);
            (state.registers.rip, state.halted) = (0x7c00, false);
            let before = state.registers.gpr[3];
            guest.cpu.set_state(&state);
            guest.cpu.expect_outside_writes();
            assert_eq!(guest.run(), Exit::Halt);
            assert_eq!(guest.gpr(3), before + u64::from(n), "after {after:?}");
        }
    }
}

#[test]
fn change_is_detected_anywhere_in_page() {
    // In the middle of a line of 64 bytes, across two, and in the page's first and last.
    let places = [0x810, 0x13e, 0xffb, 0].map(|offset| FUNCTION + offset);
    let mut guest = Guest::long_mode(|a| {
        a.mov(rax, cr3).unwrap();
        a.mov(cr3, rax).unwrap();
        a.call(rsi).unwrap();
        a.hlt().unwrap();
        a.jmp(CODE).unwrap();
    });
    tell_nobody(&mut guest, None);
    let mut expected = 0;
    for n in [1, 2, 1] {
        for at in places {
            guest.load(at, &function(n));
        }
        for at in places {
            let mut registers = guest.cpu.registers();
            registers.gpr[6] = at;
            guest.cpu.set_registers(&registers);
            guest.cpu.wake();
            assert_eq!(guest.run(), Exit::Halt);
            expected += u64::from(n);
            assert_eq!(guest.gpr(3), expected, "{n} at {at:#x}");
        }
    }
}
