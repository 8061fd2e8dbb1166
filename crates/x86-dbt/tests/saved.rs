//! Tests that saving and restoring a vCPU is invisible to the guest.

pub(crate) mod hostile;
pub(crate) mod random;

use iced_x86::code_asm::*;
use proptest::collection::vec;
use proptest::prelude::*;
use vm_memory::{Bytes, GuestAddress};
use x86_dbt::{
    Cpu, Cpuid, ExitReason, Features, InvalidState, Ram, SavedCpu, TableRegister, Vendor,
};

use crate::common::Guest;

pub(crate) const RAM: usize = 2 << 20;

/// Returns a copy of the guest's entire memory.
pub(crate) fn memory(guest: &Guest) -> Vec<u8> {
    let mut bytes = vec![0; RAM];
    guest
        .memory
        .read_slice(&mut bytes, GuestAddress(0))
        .unwrap();
    bytes
}

/// Clones `guest` into a new vCPU and new memory, round-tripping the saved state through JSON.
pub(crate) fn restored_copy(guest: &Guest) -> Guest {
    let text = serde_json::to_string(&guest.cpu.save()).unwrap();
    let saved: SavedCpu = serde_json::from_str(&text).unwrap();
    let mut other = Guest::new(Features::ALL);
    other.load(0, &memory(guest));
    other.cpu.restore(&saved).unwrap();
    assert_eq!(other.cpu.save(), saved);
    other.platform = guest.platform.clone();
    other
}

/// Runs a guest and its restored copy to HLT in lockstep, comparing them after each run.
fn assert_restored_copy_matches(mut guest: Guest) -> Guest {
    let mut copy = restored_copy(&guest);
    for budget in [1, 1, 2, 3, 5, 100].into_iter().chain([1000; 100]) {
        let exit = guest.run_for(budget);
        assert_eq!(copy.run_for(budget), exit);
        assert_eq!(copy.cpu.save(), guest.cpu.save());
        assert_eq!(copy.platform, guest.platform);
        assert!(memory(&copy) == memory(&guest));
        if exit != ExitReason::Deadline {
            break;
        }
    }
    guest
}

const IDT: u64 = 0x2_1000;
const GDT: u64 = 0x2_0000;

/// Installs `handler` for `vector`.
pub(crate) fn install_handler(
    guest: &mut Guest,
    vector: u64,
    handler: impl FnOnce(&mut CodeAssembler),
) {
    let at = 0x3_0000 + vector * 0x100;
    guest.load(at, &crate::common::assembled(64, at, handler));
    guest.load(GDT + 8, &0x00af_9b00_0000_ffffu64.to_le_bytes());
    guest.load(GDT + 16, &0x00cf_9300_0000_ffffu64.to_le_bytes());
    let gate = at & 0xffff | 8 << 16 | 0x8e00 << 32 | (at >> 16) << 48;
    guest.load(IDT + vector * 16, &gate.to_le_bytes());
    let mut state = guest.cpu.state();
    let table = |base| TableRegister { base, limit: 0xfff };
    (state.gdtr, state.idtr) = (table(GDT), table(IDT));
    guest.cpu.set_state(&state);
}

#[test]
fn restore_keeps_sti_shadow() {
    let mut guest = Guest::long_mode(|a| {
        a.sti().unwrap();
        a.inc(rbx).unwrap();
        a.inc(rbx).unwrap();
        a.hlt().unwrap();
    });
    // The handler copies RBX to RCX, which shows when the interrupt was taken.
    install_handler(&mut guest, 0x20, |a| {
        a.mov(rcx, rbx).unwrap();
        a.iretq().unwrap();
    });
    guest.platform.vector = Some(0x20);
    assert_eq!(guest.run_for(1), ExitReason::Deadline);
    assert!(guest.cpu.save().interrupt_shadow);
    let guest = assert_restored_copy_matches(guest);
    assert_eq!((guest.gpr(1), guest.gpr(3)), (1, 2));
}

#[test]
fn restore_keeps_debug_trap_delayed_by_mov_ss() {
    const WORD: u64 = 0x5000;
    let mut guest = Guest::long_mode(|a| {
        a.mov(ss, word_ptr(WORD)).unwrap();
        a.inc(rbx).unwrap();
        a.inc(rbx).unwrap();
        a.hlt().unwrap();
    });
    install_handler(&mut guest, 1, |a| {
        a.mov(rcx, rbx).unwrap();
        a.iretq().unwrap();
    });
    guest.load(WORD, &0x10u16.to_le_bytes());
    let mut state = guest.cpu.state();
    // Set a 2-byte read/write breakpoint on the operand of MOV SS.
    (state.debug[0], state.debug[7]) = (WORD, 0x0007_0402);
    guest.cpu.set_state(&state);
    assert_eq!(guest.cpu.debug_mut().step(&mut guest.platform), None);
    let saved = guest.cpu.save();
    assert!(saved.trap_pending && saved.debug_shadow);
    let guest = assert_restored_copy_matches(guest);
    assert_eq!((guest.gpr(1), guest.gpr(3)), (1, 2));
}

#[test]
fn restore_resumes_rep() {
    let mut guest = Guest::long_mode(|a| {
        a.mov(esi, 0x4_0000).unwrap();
        a.mov(edi, 0x5_0000).unwrap();
        a.mov(ecx, 10_000).unwrap();
        a.rep().movsb().unwrap();
        a.hlt().unwrap();
    });
    guest.load(0x4_0000, &[7; 10_000]);
    guest.run_for(4);
    assert_eq!((guest.cpu.ticks(), guest.cpu.retired()), (4, 3));
    assert_eq!(guest.gpr(1), 10_000 - 4096);
    let guest = assert_restored_copy_matches(guest);
    assert_eq!((guest.cpu.ticks(), guest.cpu.retired()), (7, 5));
    assert_eq!(guest.read_u64(0x5_0000 + 9_992), 0x0707_0707_0707_0707);
}

#[test]
fn restore_keeps_nmi_blocking() {
    let mut guest = Guest::long_mode(|a| {
        a.nop().unwrap();
        a.nop().unwrap();
        a.hlt().unwrap();
    });
    install_handler(&mut guest, 2, |a| {
        a.inc(rbx).unwrap();
        a.mov(rcx, rsp).unwrap();
        a.iretq().unwrap();
    });
    guest.platform.nmi = true;
    guest.run_for(1);
    guest.platform.nmi = true;
    assert!(guest.cpu.save().nmi_blocked);
    let stack = guest.gpr(4);
    let guest = assert_restored_copy_matches(guest);
    // The two NMIs did not nest.
    assert_eq!((guest.gpr(3), guest.gpr(1)), (2, stack));
}

#[test]
fn restore_keeps_a20_state() {
    let mut guest = Guest::real_mode(|a| {
        a.mov(ax, 0xffff).unwrap();
        a.mov(ds, ax).unwrap();
        a.mov(bx, word_ptr(0x510)).unwrap();
        a.hlt().unwrap();
    });
    guest.load(0x500, &0x1234u16.to_le_bytes());
    guest.load(0x10_0500, &0x5678u16.to_le_bytes());
    guest.cpu.mmu_mut().set_a20(false);
    guest.run_for(1);
    let guest = assert_restored_copy_matches(guest);
    assert_eq!(guest.gpr(3), 0x1234);
}

#[test]
fn restore_keeps_latched_pdptes() {
    const PDPT: u64 = 0x6000;
    let mut guest = Guest::protected_mode(|a| {
        a.mov(dword_ptr(0x6000), 0).unwrap();
        a.mov(ebx, dword_ptr(0x8000)).unwrap();
        a.hlt().unwrap();
    });
    guest.load(PDPT, &0x7001u64.to_le_bytes());
    guest.load(0x7000, &0x87u64.to_le_bytes());
    guest.load(0x8000, &0x1234u64.to_le_bytes());
    let mut state = guest.cpu.state();
    (state.cr0, state.cr3, state.cr4) = (state.cr0 | 1 << 31, PDPT, 1 << 5);
    guest.cpu.set_state(&state);
    guest.run_for(1);
    assert_eq!(guest.cpu.save().pdptes, Some([0x7001, 0, 0, 0]));
    // Force a page walk. The guest has cleared the PDPTE in memory, so the walk must use the
    // latched copy.
    guest.cpu.mmu_mut().flush_tlb();
    let guest = assert_restored_copy_matches(guest);
    assert_eq!((guest.gpr(3), guest.read_u64(PDPT)), (0x1234, 0));
}

#[test]
fn restore_keeps_x87_and_sse_state() {
    let mut guest = Guest::long_mode(|a| {
        a.fninit().unwrap();
        a.fldpi().unwrap();
        a.fld1().unwrap();
        a.movq(xmm3, rsp).unwrap();
        a.faddp(st1, st0).unwrap();
        a.fstp(qword_ptr(0x5000)).unwrap();
        a.movq(rbx, xmm3).unwrap();
        a.fnstenv(ptr(0x5010)).unwrap();
        a.hlt().unwrap();
    });
    guest.run_for(4);
    let guest = assert_restored_copy_matches(guest);
    let sum = f64::from_bits(guest.read_u64(0x5000));
    assert_eq!(sum, std::f64::consts::PI + 1.0);
    assert_eq!(guest.gpr(3), guest.gpr(4));
}

#[test]
fn restore_keeps_mtrrs() {
    let read = |a: &mut CodeAssembler, msr: u32| {
        a.mov(ecx, msr).unwrap();
        a.rdmsr().unwrap();
        a.add(rbx, rax).unwrap();
    };
    let mut guest = Guest::long_mode(|a| {
        for (msr, value) in [(0x2ff, 0xc06), (0x26f, 0x0505_0505), (0x200, 0x8_0006)] {
            a.mov(ecx, msr).unwrap();
            a.mov(eax, value).unwrap();
            a.xor(edx, edx).unwrap();
            a.wrmsr().unwrap();
        }
        for msr in [0x2ff, 0x26f, 0x200] {
            read(a, msr);
        }
        a.hlt().unwrap();
    });
    guest.run_for(12);
    let guest = assert_restored_copy_matches(guest);
    assert_eq!(guest.gpr(3), 0xc06 + 0x0505_0505 + 0x8_0006);
}

#[test]
fn cleared_accessed_bits_stay_clear_without_a_flush() {
    let mut guest = Guest::long_mode(|a| {
        a.mov(rax, qword_ptr(STRIDE)).unwrap();
        a.and(qword_ptr(TABLE), !0x20).unwrap();
        a.mov(rax, qword_ptr(STRIDE)).unwrap();
        a.mov(rbx, qword_ptr(TABLE)).unwrap();
        a.invlpg(ptr(STRIDE)).unwrap();
        a.mov(rax, qword_ptr(STRIDE)).unwrap();
        a.mov(rcx, qword_ptr(TABLE)).unwrap();
        a.hlt().unwrap();
    });
    map_aliases(&guest);
    guest.run_for(2);
    let guest = assert_restored_copy_matches(guest);
    assert_eq!((guest.gpr(3), guest.gpr(1)), (0x8007, 0x8027));
}

/// The TLB keeps entries for eight PCIDs, so a ninth PCID evicts the first.
#[test]
fn restore_keeps_pcid_lru_order() {
    const CR3_NO_FLUSH: u64 = 1 << 63;
    let visits: Vec<u64> = (1..=8).chain([2, 9, 3, 1]).collect();
    let mut guest = Guest::long_mode(|a| {
        for pcid in &visits {
            a.mov(rax, 0x10_0000 | pcid | CR3_NO_FLUSH).unwrap();
            a.mov(cr3, rax).unwrap();
            a.mov(rax, qword_ptr(STRIDE)).unwrap();
            a.bt(qword_ptr(TABLE), 5).unwrap();
            a.adc(rbx, rbx).unwrap();
            a.and(qword_ptr(TABLE), !0x20).unwrap();
        }
        a.hlt().unwrap();
    });
    map_aliases(&guest);
    let mut state = guest.cpu.state();
    state.cr4 |= 1 << 17;
    guest.cpu.set_state(&state);
    guest.run_for(6 * 8);
    assert_eq!(guest.cpu.save().tlb.others.len(), 7);
    let guest = assert_restored_copy_matches(guest);
    // Each bit of RBX records whether one visit needed a page walk. Walks are expected on the first
    // visits to PCIDs 1 to 9, and on the return to the evicted PCID 1.
    assert_eq!(guest.gpr(3), 0b1111_1111_0101);
}

#[test]
fn restore_keeps_fault_loop_counter() {
    // The #UD handler itself raises #UD, so the guest faults forever.
    let mut guest = Guest::long_mode(|a| a.ud2().unwrap());
    install_handler(&mut guest, 6, |a| {
        a.ud2().unwrap();
    });
    for _ in 0..200 {
        assert_eq!(guest.cpu.debug_mut().step(&mut guest.platform), None);
    }
    let mut copy = restored_copy(&guest);
    assert_eq!((copy.cpu.save().faults, copy.cpu.ticks()), (200, 0));
    assert_eq!(copy.run(), guest.run());
    assert_eq!(copy.cpu.save(), guest.cpu.save());
}

/// Running and stepping to the same tick give the same saved state.
#[test]
fn zero_budget_run_aligns_step_with_run() {
    let guest = || {
        let mut guest = Guest::long_mode(|a| {
            a.sti().unwrap();
            a.nop().unwrap();
            a.out(0x80, al).unwrap();
            a.inc(rbx).unwrap();
            a.ud2().unwrap();
            a.hlt().unwrap();
        });
        install_handler(&mut guest, 0x20, |a| {
            a.inc(rdx).unwrap();
            a.iretq().unwrap();
        });
        install_handler(&mut guest, 6, |a| {
            a.add(qword_ptr(rsp), 2).unwrap();
            a.iretq().unwrap();
        });
        guest
    };
    for ticks in 1..12 {
        let (mut ran, mut stepped) = (guest(), guest());
        // Raises the interrupt as the port write would.
        let raise = |guest: &mut Guest| {
            if guest.cpu.ticks() == 3 && guest.gpr(2) == 0 {
                guest.platform.vector = Some(0x20);
            }
        };
        for budget in [3.min(ticks), ticks - 3.min(ticks)] {
            ran.run_for(budget);
            raise(&mut ran);
        }
        while stepped.cpu.ticks() < ticks
            && stepped
                .cpu
                .debug_mut()
                .step(&mut stepped.platform)
                .is_none()
        {
            raise(&mut stepped);
        }
        ran.run_for(0);
        stepped.run_for(0);
        assert_eq!(stepped.cpu.save(), ran.cpu.save(), "{ticks}");
        // A second zero-budget run changes nothing.
        let saved = ran.cpu.save();
        ran.run_for(0);
        assert_eq!(ran.cpu.save(), saved);
    }
}

#[test]
fn invalid_state_error_names_field() {
    let mut guest = Guest::long_mode(|a| {
        a.mov(rax, qword_ptr(STRIDE)).unwrap();
        a.hlt().unwrap();
    });
    map_aliases(&guest);
    guest.run();
    let good = guest.cpu.save();
    let mut refusal = |damage: &dyn Fn(&mut SavedCpu)| {
        let mut saved = good.clone();
        damage(&mut saved);
        let error = guest.cpu.restore(&saved).unwrap_err();
        assert_eq!(guest.cpu.save(), good, "nothing has changed");
        error
    };
    let register = |register| InvalidState::Register { register };
    assert_eq!(refusal(&|s| s.state.cr4 |= 1 << 13), register("CR4"));
    assert_eq!(refusal(&|s| s.state.efer = 1 << 10), register("EFER"));
    assert_eq!(refusal(&|s| s.mtrrs[0] = 2), register("MTRRs"));
    assert_eq!(refusal(&|s| s.pdptes = Some([0; 4])), register("PDPTEs"));
    let count = |field| InvalidState::Count { field };
    assert_eq!(refusal(&|s| s.ticks = u64::MAX), count("ticks"));
    let error = refusal(&|s| s.partial_reps = s.ticks + 1);
    assert_eq!(error, count("parts of REP instructions"));
    assert_eq!(refusal(&|s| s.tlb.present.reverse()), InvalidState::Order);

    let memory = vm_memory::GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x8000)]);
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 1_000_000_000);
    let mut smaller = Cpu::new(cpuid, Ram::new(memory.unwrap()).unwrap()).unwrap();
    let (linear, gpa) = (STRIDE, 0x8000);
    let error = smaller.restore(&good).unwrap_err();
    assert_eq!(error, InvalidState::Translation { linear, gpa });
}

/// The guest touches more pages than the TLB can hold, and uses accessed bits to detect page walks.
/// The interpreter and the translator must give the same result.
#[test]
fn tlb_eviction_is_engine_independent() {
    let run = |translate| {
        let mut guest = Guest::long_mode(|a| {
            let (mut round, mut page) = (a.create_label(), a.create_label());
            a.mov(edx, 3).unwrap();
            a.set_label(&mut round).unwrap();
            a.mov(rsi, STRIDE).unwrap();
            a.mov(ecx, 10_000).unwrap();
            a.set_label(&mut page).unwrap();
            a.add(rax, qword_ptr(rsi)).unwrap();
            a.add(rsi, 4096).unwrap();
            a.bt(qword_ptr(TABLE), 5).unwrap();
            a.adc(r8, 0).unwrap();
            a.and(qword_ptr(TABLE), !0x20).unwrap();
            // Also clear the accessed bit of the code page.
            a.and(qword_ptr(0x10_2000), !0x20).unwrap();
            a.dec(ecx).unwrap();
            a.jnz(page).unwrap();
            a.dec(edx).unwrap();
            a.jnz(round).unwrap();
            a.hlt().unwrap();
        });
        for entry in 0..512 {
            guest.load(TABLE + 8 * entry, &0x8007u64.to_le_bytes());
        }
        for entry in 2..32 {
            guest.load(0x10_2000 + 8 * entry, &(TABLE | 7).to_le_bytes());
        }
        guest.platform.deadline = u64::MAX;
        guest.cpu.jit_mut().set_threshold(translate);
        assert_eq!(guest.run(), ExitReason::Halt);
        (guest.gpr(8), guest.cpu.save(), memory(&guest))
    };
    let expected = run(None);
    assert!(expected.0 > 0);
    for threshold in [0, 16] {
        let found = run(Some(threshold));
        assert_eq!((found.0, &found.1), (expected.0, &expected.1));
        assert!(found.2 == expected.2);
    }
}

/// Linear addresses this far apart map to the same set of the software TLB.
const STRIDE: u64 = 4 << 20;
/// The page table shared by the pages at nonzero multiples of `STRIDE`.
const TABLE: u64 = 0x10_3000;

/// Maps the first four nonzero multiples of `STRIDE` to the same physical page.
fn map_aliases(guest: &Guest) {
    for page in 1..=4u64 {
        guest.load(0x10_2000 + 2 * 8 * page, &(TABLE | 7).to_le_bytes());
    }
    guest.load(TABLE, &0x8007u64.to_le_bytes());
}

/// Reads `pages` 40 times and returns the number of page walks. The guest clears the accessed bit
/// after each read without flushing the TLB, and counts in R8 how often the bit is set again.
fn count_walks(pages: &[u8], translate: Option<u32>) -> u64 {
    let mut guest = Guest::long_mode(|a| {
        let mut again = a.create_label();
        a.xor(r8, r8).unwrap();
        a.mov(ecx, 40).unwrap();
        a.set_label(&mut again).unwrap();
        for &page in pages {
            a.mov(rax, qword_ptr(STRIDE * (1 + u64::from(page))))
                .unwrap();
            a.bt(qword_ptr(TABLE), 5).unwrap();
            a.adc(r8, 0).unwrap();
            a.and(qword_ptr(TABLE), !0x20).unwrap();
        }
        a.dec(ecx).unwrap();
        a.jnz(again).unwrap();
        a.hlt().unwrap();
    });
    map_aliases(&guest);
    guest.cpu.jit_mut().set_threshold(translate);
    guest.platform.deadline = u64::MAX;
    assert_eq!(guest.run(), ExitReason::Halt);
    guest.gpr(8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::sized(16, 64)))]

    /// A guest can observe the TLB's contents through accessed bits, so the interpreter and the
    /// translator must keep the same entries.
    #[test]
    fn page_walk_count_is_engine_independent(pages in vec(0u8..4, 1..12)) {
        let mut distinct = pages.clone();
        distinct.sort_unstable();
        distinct.dedup();
        for translate in [None, Some(0), Some(3)] {
            prop_assert_eq!(count_walks(&pages, translate), distinct.len() as u64);
        }
    }
}
