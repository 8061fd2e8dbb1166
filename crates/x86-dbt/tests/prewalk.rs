//! Tests speculative page walks. They happen when a guest without PCIDs switches back to an address
//! space, and when translated code misses the TLB.

use crate::address_spaces::{
    ITERATIONS, ROOTS, SHARED, alternating_calls, function, map, page_table,
};
use crate::common::Guest;
use iced_x86::code_asm::*;
use x86_dbt::{ExitReason, Ram};

const DATA: u64 = 0x2_0000;
const ACCESSED: u64 = 1 << 5;
const DIRTY: u64 = 1 << 6;

fn guest(code: impl FnOnce(&mut CodeAssembler), walks_ahead: bool) -> Guest {
    let mut guest = Guest::long_mode(code);
    if walks_ahead {
        let ram = Ram::new(guest.memory.clone())
            .unwrap()
            .with_reported_writes();
        guest.cpu.set_ram(ram.with_outside_writes());
    }
    map(&guest, ROOTS[0], 0x5000);
    map(&guest, ROOTS[1], 0x6000);
    for (at, amount) in [(0x5000, 1), (0x6000, 1000), (0x7000, 1_000_000)] {
        function(&guest, at, amount);
    }
    guest.cpu.jit_mut().set_threshold(Some(1));
    guest
}

/// Emits a loop that enters each address space, calls the function there, and reads `DATA` if R8 is
/// zero. The guest halts after each iteration.
fn iterations(a: &mut CodeAssembler) {
    let mut top = a.create_label();
    a.set_label(&mut top).unwrap();
    for root in ROOTS {
        let mut after = a.create_label();
        a.mov(rsi, root).unwrap();
        a.mov(cr3, rsi).unwrap();
        a.call(SHARED).unwrap();
        a.test(r8, r8).unwrap();
        a.jnz(after).unwrap();
        a.add(rbx, qword_ptr(DATA)).unwrap();
        a.set_label(&mut after).unwrap();
    }
    a.hlt().unwrap();
    a.jmp(top).unwrap();
}

fn run(guest: &mut Guest, iterations: u64) {
    for _ in 0..iterations {
        guest.cpu.vmm_mut().wake();
        assert_eq!(guest.run(), ExitReason::Halt);
    }
}

#[test]
fn prewalking_reduces_exits() {
    let [alone, ahead] = [false, true].map(|walks_ahead| {
        let mut guest = guest(iterations, walks_ahead);
        run(&mut guest, ITERATIONS);
        assert_eq!(guest.gpr(0), ITERATIONS * 1001);
        let stats = guest.cpu.jit().counters();
        stats.entries + stats.simulated - stats.simulated_untranslated
    });
    assert!(ahead * 2 < alone, "{ahead} times instead of {alone}");
}

#[test]
fn remapped_page_is_detected() {
    let mut guest = guest(|a| alternating_calls(a, ROOTS), true);
    run(&mut guest, 1);
    let sum = ITERATIONS + ITERATIONS / 2 * 1000 + ITERATIONS / 2 * 1_000_000;
    assert_eq!((guest.gpr(0), guest.gpr(3)), (2 * sum, 2 * sum));
}

#[test]
fn dma_modified_code_runs() {
    let mut guest = guest(iterations, true);
    let mut expected = 0;
    for amount in 2..20 {
        function(&guest, 0x6000, amount);
        run(&mut guest, 5);
        expected += 5 * (1 + u64::from(amount.cast_unsigned()));
        assert_eq!(guest.gpr(0), expected);
    }
}

#[test]
fn prewalk_does_not_set_accessed_bit() {
    let mut guest = guest(iterations, true);
    run(&mut guest, 10);
    let at = page_table(ROOTS[1]) + 8 * (DATA >> 12);
    let entry = guest.read_u64(at);
    assert_ne!(entry & ACCESSED, 0);
    guest.load(at, &(entry & !ACCESSED).to_le_bytes());
    for (skips, expected) in [(1, entry & !ACCESSED), (0, entry)] {
        let mut registers = guest.cpu.registers();
        registers.gpr[8] = skips;
        guest.cpu.set_registers(&registers);
        run(&mut guest, 1);
        assert_eq!(guest.read_u64(at), expected);
    }
}

/// Creates a guest in the first address space. Each iteration executes INVLPG on `page`, runs
/// `body` and halts.
fn after_invlpg(page: u64, body: impl FnOnce(&mut CodeAssembler), walks_ahead: bool) -> Guest {
    let code = |a: &mut CodeAssembler| {
        let mut top = a.create_label();
        a.mov(rsi, ROOTS[0]).unwrap();
        a.mov(cr3, rsi).unwrap();
        a.set_label(&mut top).unwrap();
        a.invlpg(byte_ptr(page)).unwrap();
        body(a);
        a.hlt().unwrap();
        a.jmp(top).unwrap();
    };
    guest(code, walks_ahead)
}

/// Emits filler instructions, so that the code after them is not interpreted in the same batch as
/// the preceding INVLPG.
fn emit_padding(a: &mut CodeAssembler) {
    (0..8).for_each(|_| a.inc(r9).unwrap());
}

#[test]
fn translated_code_walks_pages_without_the_interpreter() {
    let body = |a: &mut CodeAssembler| {
        emit_padding(a);
        a.add(qword_ptr(DATA), 3).unwrap();
    };
    let settings = [(false, false), (true, false), (false, true)];
    let [alone, ahead @ ..] = settings.map(|(has_outside_writes, is_speculative)| {
        let mut guest = after_invlpg(DATA, body, has_outside_writes);
        guest.cpu.mmu_mut().set_speculative_walks(is_speculative);
        run(&mut guest, ITERATIONS);
        assert_eq!(guest.read_u64(DATA), 3 * ITERATIONS);
        let stats = guest.cpu.jit().counters();
        stats.simulated - stats.simulated_untranslated
    });
    assert!(
        alone > ITERATIONS / 2 && ahead == [0, 0],
        "{ahead:?} and {alone}"
    );
}

#[test]
fn translated_write_sets_dirty_bit() {
    let body = |a: &mut CodeAssembler| {
        emit_padding(a);
        a.mov(qword_ptr(DATA), r9).unwrap();
    };
    let mut guest = after_invlpg(DATA, body, true);
    run(&mut guest, 10);
    let at = page_table(ROOTS[0]) + 8 * (DATA >> 12);
    let entry = guest.read_u64(at);
    assert_eq!(entry & (ACCESSED | DIRTY), ACCESSED | DIRTY);
    for cleared in [DIRTY, ACCESSED, ACCESSED | DIRTY] {
        guest.load(at, &(entry & !cleared).to_le_bytes());
        run(&mut guest, 1);
        assert_eq!(guest.read_u64(at), entry, "{cleared:#x}");
    }
}

#[test]
fn new_code_runs_after_translated_code_has_read_its_page() {
    let body = |a: &mut CodeAssembler| {
        emit_padding(a);
        a.mov(rbx, qword_ptr(SHARED)).unwrap();
        a.call(SHARED).unwrap();
    };
    let (mut guest, mut expected) = (after_invlpg(SHARED, body, true), 0);
    for amount in 2..20 {
        function(&guest, 0x5000, amount);
        run(&mut guest, 5);
        expected += 5 * u64::from(amount.cast_unsigned());
        assert_eq!(guest.gpr(0), expected);
    }
}
