//! Tests code that is modified from outside the vCPU. The change must take effect after a remap, a
//! call to `revalidate_code`, an interrupt or CPUID.

use crate::common::{CODE, Guest, assembled};
use iced_x86::code_asm::*;
use x86_dbt::emulator::{Emulator, Mode, Protection};
use x86_dbt::{ExitReason, Ram, Segment, TableRegister};

/// Address of the function `add rbx, n; ret`.
const FUNCTION: u64 = 0x6000;
/// Address of eight pages filled with `ret` instructions.
const OTHER_PAGES: u64 = 0x1_0000;

fn function(n: u8) -> [u8; 5] {
    [0x48, 0x83, 0xc3, n, 0xc3]
}

fn enable_external_writes(guest: &mut Guest, after: Option<u32>) {
    let ram = Ram::new(guest.memory.clone())
        .unwrap()
        .with_reported_writes();
    guest.cpu.set_ram(ram.with_outside_writes());
    guest.cpu.jit_mut().set_threshold(after);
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
        enable_external_writes(&mut guest, after);
        let mut expected = 0;
        for n in 1..100u8 {
            guest.load(FUNCTION, &function(n));
            guest.cpu.vmm_mut().wake();
            assert_eq!(guest.run(), ExitReason::Halt);
            expected += 40 * u64::from(n);
            assert_eq!(guest.gpr(3), expected, "round {n}, after {after:?}");
        }
        let decoded = guest.cpu.counters().blocks_decoded;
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
    enable_external_writes(&mut guest, None);
    guest.load(FUNCTION, &function(1));
    guest.load(FUNCTION + 0x100, &function(2));
    for round in 1..10 {
        guest.cpu.vmm_mut().wake();
        guest.run();
        assert_eq!(guest.gpr(3), round * 7);
    }
    let stats = guest.cpu.counters();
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
        enable_external_writes(&mut guest, after);
        guest.cpu.vmm_mut().init();
        for n in 1..50u8 {
            // add bx, n; hlt
            guest.load(0x7c00, &[0x83, 0xc3, n, 0xf4]);
            let mut state = guest.cpu.state();
            state.segments[1] = Segment::real(0);
            (state.registers.rip, state.halted) = (0x7c00, false);
            let before = state.registers.gpr[3];
            guest.cpu.set_state(&state);
            guest.cpu.mmu_mut().revalidate_code();
            assert_eq!(guest.run(), ExitReason::Halt);
            assert_eq!(guest.gpr(3), before + u64::from(n), "after {after:?}");
        }
    }
}

#[test]
fn change_is_detected_anywhere_in_page() {
    // Place the function inside a 64-byte line, across two lines, and at the end and the start of
    // the page.
    let locations = [0x810, 0x13e, 0xffb, 0].map(|offset| FUNCTION + offset);
    let mut guest = Guest::long_mode(|a| {
        a.mov(rax, cr3).unwrap();
        a.mov(cr3, rax).unwrap();
        a.call(rsi).unwrap();
        a.hlt().unwrap();
        a.jmp(CODE).unwrap();
    });
    enable_external_writes(&mut guest, None);
    let mut expected = 0;
    for n in [1, 2, 1] {
        for at in locations {
            guest.load(at, &function(n));
        }
        for at in locations {
            let mut registers = guest.cpu.registers();
            registers.gpr[6] = at;
            guest.cpu.set_registers(&registers);
            guest.cpu.vmm_mut().wake();
            assert_eq!(guest.run(), ExitReason::Halt);
            expected += u64::from(n);
            assert_eq!(guest.gpr(3), expected, "{n} at {at:#x}");
        }
    }
}

/// Emits calls to eight more code pages, which exceeds the number of pages that are revalidated
/// eagerly.
fn call_other_pages(a: &mut CodeAssembler) {
    for page in 0..8u64 {
        a.call(OTHER_PAGES + page * 0x1000).unwrap();
    }
}

/// Creates a guest that runs `prologue`, calls the function at `at` and halts. It repeats this each
/// time it is woken.
fn caller(at: u64, after: Option<u32>, prologue: impl FnOnce(&mut CodeAssembler)) -> Guest {
    let mut guest = Guest::long_mode(|a| {
        prologue(a);
        a.xor(ebx, ebx).unwrap();
        a.call(at).unwrap();
        call_other_pages(a);
        a.hlt().unwrap();
        a.jmp(CODE).unwrap();
    });
    guest.load(OTHER_PAGES, &[0xc3; 0x8000]);
    enable_external_writes(&mut guest, after);
    guest
}

fn call(guest: &mut Guest) -> u64 {
    guest.cpu.vmm_mut().wake();
    assert_eq!(guest.run(), ExitReason::Halt);
    guest.gpr(3)
}

/// Checks that modified code takes effect after `event` and `prologue` have run. Covers cold code,
/// hot code, and an instruction that spans two pages and changes only on the second.
fn new_code_runs_after(prologue: fn(&mut CodeAssembler), event: fn(&mut Guest)) {
    for after in [None, Some(1), Some(16)] {
        for at in [FUNCTION, FUNCTION + 0xffe] {
            let mut guest = caller(at, after, prologue);
            for n in 1..30 {
                guest.load(at, &function(n));
                event(&mut guest);
                for _ in 0..n {
                    assert_eq!(
                        call(&mut guest),
                        u64::from(n),
                        "at {at:#x}, after {after:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn new_code_runs_after_revalidation() {
    new_code_runs_after(|_| {}, |guest| guest.cpu.mmu_mut().revalidate_code());
}

#[test]
fn new_code_runs_after_cpuid() {
    new_code_runs_after(|a| a.cpuid().unwrap(), |_| {});
}

#[test]
fn new_code_runs_after_tlb_flush() {
    new_code_runs_after(|_| {}, |guest| guest.cpu.mmu_mut().flush_tlb());
}

const IRETQ: &[u8] = &[0x48, 0xcf];
/// `pop rax; add rsp, 16; pop rsp; jmp rax`
const RETURN_WITHOUT_IRET: &[u8] = &[0x58, 0x48, 0x83, 0xc4, 16, 0x5c, 0xff, 0xe0];

/// Installs an interrupt handler. Later calls do nothing, because `set_state` would flush the TLB
/// and defeat the test.
fn install_handler(guest: &mut Guest, vector: u64, handler: &[u8]) {
    const GDT: u64 = 0x2000;
    const IDT: u64 = 0x3000;
    const HANDLER: u64 = 0x4000;
    let mut state = guest.cpu.state();
    if state.idtr.base != IDT {
        let table = |base| TableRegister { base, limit: 0xfff };
        (state.gdtr, state.idtr) = (table(GDT), table(IDT));
        guest.cpu.set_state(&state);
        guest.load_words(GDT, 8, &[0, 0x00af_9b00_0000_ffff, 0x00cf_9300_0000_ffff]);
        guest.load_words(IDT + vector * 16, 2, &[HANDLER, 8, 0x8e00]);
        guest.load(HANDLER, handler);
    }
}

#[test]
fn new_code_runs_after_interrupt() {
    new_code_runs_after(
        |a| a.sti().unwrap(),
        |guest| {
            install_handler(guest, 0x20, RETURN_WITHOUT_IRET);
            guest.platform.vector = Some(0x20);
        },
    );
}

#[test]
fn new_code_runs_in_nmi_handler() {
    let mut guest = Guest::long_mode(|a| {
        a.hlt().unwrap();
        a.jmp(CODE).unwrap();
    });
    enable_external_writes(&mut guest, Some(1));
    let handler = assembled(64, 0, |a| {
        a.xor(ebx, ebx).unwrap();
        a.mov(rax, FUNCTION).unwrap();
        a.call(rax).unwrap();
        a.iretq().unwrap();
    });
    install_handler(&mut guest, 2, &handler);
    for n in 1..10 {
        guest.load(FUNCTION, &function(n));
        guest.platform.nmi = true;
        assert_eq!(call(&mut guest), u64::from(n));
    }
}

#[test]
fn new_code_runs_after_iret() {
    new_code_runs_after(
        |a| a.int3().unwrap(),
        |guest| install_handler(guest, 3, IRETQ),
    );
}

/// The code changes while the block becomes hot, and changes back before it is revalidated.
#[test]
fn revalidation_drops_code_decoded_from_reverted_bytes() {
    // The second prefix is an untaken branch. Once the block is hot, it is extended past that
    // branch by decoding the bytes then in memory.
    for prefix in [&[][..], &[0x75, 0]] {
        let mut guest = caller(FUNCTION, Some(16), |_| {});
        let code = |n| [prefix, &function(n)].concat();
        guest.load(FUNCTION, &code(1));
        assert_eq!(call(&mut guest), 1);
        guest.load(FUNCTION, &code(2));
        for _ in 0..40 {
            call(&mut guest);
        }
        assert!(guest.cpu.jit().translated_block(FUNCTION).is_some());
        guest.load(FUNCTION, &code(1));
        guest.cpu.mmu_mut().flush_tlb();
        assert_eq!(call(&mut guest), 1, "{prefix:x?}");
    }
}

#[test]
fn translator_uses_the_decoded_bytes() {
    let mut guest = caller(FUNCTION, Some(16), |_| {});
    guest.load(FUNCTION, &function(1));
    for _ in 0..40 {
        assert_eq!(call(&mut guest), 1);
        guest.load(FUNCTION, &function(2));
    }
    let translation = guest.cpu.jit().translation_at(FUNCTION).unwrap();
    assert_eq!(translation.guest[0].bytes, function(1)[..4]);
}

#[test]
fn plain_ram_runs_the_code_that_was_loaded_between_runs() {
    // More than four pages are compared on demand, and fewer at the start of a run.
    for (threshold, pages) in [(None, 1), (Some(0), 1), (None, 6), (Some(0), 6)] {
        let sectors = || (0..pages).map(|page| 0x2000 + page * 0x1000);
        let mut guest = Guest::real_mode(|a| {
            a.xor(ax, ax).unwrap();
            sectors().for_each(|sector: u64| a.call(sector).unwrap());
            a.int(0x13).unwrap();
        });
        guest.cpu.set_ram(Ram::new(guest.memory.clone()).unwrap());
        guest.cpu.jit_mut().set_threshold(threshold);
        guest.cpu.debug_mut().catch_system_calls(true);
        let start = guest.cpu.registers();
        for value in [1, 1, 1, 2, 3, 3, 1] {
            // add al, value; ret
            sectors().for_each(|sector| guest.load(sector, &[0x04, value, 0xc3]));
            guest.cpu.set_registers(&start);
            guest.run();
            assert_eq!(guest.gpr(0), pages * u64::from(value));
        }
    }
}

#[test]
#[expect(unsafe_code, reason = "maps the host's memory")]
fn an_emulator_runs_the_current_code_in_host_memory() {
    for is_executable in [true, false] {
        let page = vec![std::cell::Cell::new(0_u128); 256];
        let mut emulator = Emulator::new(Mode::Bits64).unwrap();
        let (memory, mut protection) = (page.as_ptr().cast_mut().cast(), Protection::READ);
        protection.set(Protection::EXECUTE, is_executable);
        // SAFETY: the 4,096 bytes are cells, and outlive the emulator.
        unsafe { emulator.map_host_memory(0x1000, 0x1000, protection, memory) }.unwrap();
        if !is_executable {
            emulator.protect(0x1000, 0x1000, Protection::all()).unwrap();
        }
        emulator.map_stack(1 << 16).unwrap();
        for value in (0..120_u64).map(|call| call / 40) {
            // mov eax, value; ret
            page[0].set((0xc3 << 40 | value << 8 | 0xb8).into());
            assert_eq!(emulator.call(0x1000, &[], 10).unwrap(), value);
        }
    }
}
