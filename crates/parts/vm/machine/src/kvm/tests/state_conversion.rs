//! Conversion of vCPU state between the emulator and KVM's structures.

use guest_boot::StartState;
use guest_boot::kernel::{allocate_ram, write_boot_tables};
use kvm_bindings::{KVM_X86_SHADOW_INT_MOV_SS, KVM_X86_SHADOW_INT_STI};
use kvm_state::processor::{MSRS, VcpuState, from_kvm, reset_value, to_kvm};
use pc_board::{Board, BoardConfig, Chipset};
use vm_memory::{Bytes, GuestAddress};
use x86_dbt::{Cpu, Msr, SavedCpu, Segment, VectorState};

use crate::dbt::{CpuModel, DbtEngine};

const EFER_LMA: u64 = 1 << 10;
const CODE: u64 = 0x1_0000;
/// The board's time, in nanoseconds, at which the tests convert the vCPU state.
const THEN: u64 = 5_000_000_000;

/// An emulated vCPU in 64-bit mode, about to execute `code`.
fn engine(code: &[u8]) -> DbtEngine {
    let ram = allocate_ram(1 << 20).unwrap();
    write_boot_tables(&ram).unwrap();
    ram.write_slice(code, GuestAddress(CODE)).unwrap();
    let start = StartState::linux_64(CODE);
    DbtEngine::new(&ram, &start, Chipset::Acpi, CpuModel::Default).unwrap()
}

/// A vCPU state with distinct values in its registers.
fn state_with_distinct_registers(cpu: &mut Cpu) -> SavedCpu {
    let mut saved = cpu.save();
    let state = &mut saved.state;
    for (gpr, value) in state.registers.gpr.iter_mut().zip(1..) {
        *gpr = value * 0x0101_0101_0101_0101;
    }
    state.registers.rflags = 0x246;
    (state.cr2, state.halted) = (0xffff_8000_1234_5000, true);
    state.debug[..4].copy_from_slice(&[0x1000, 0x2000, 0x3000, 0x4000]);
    (state.debug[6], state.debug[7]) = (0xffff_4ff1, 0x000d_0702);
    for (msr, value) in state.msrs[..8].iter_mut().zip(1..) {
        *msr = value * 0x0010_0001;
    }
    (state[Msr::TscAux], state[Msr::TscOffset]) = (7, 12_345);
    for (at, byte) in state.fx[32..416].iter_mut().enumerate() {
        // Each x87 register uses only 10 bytes of its 16-byte slot.
        *byte = if at < 128 && at % 16 >= 10 {
            0
        } else {
            u8::try_from(at % 251).unwrap()
        };
    }
    (saved.ticks, saved.partial_reps) = (1_000, 10);
    (saved.interrupt_shadow, saved.nmi_blocked) = (true, true);
    saved
}

#[test]
fn vcpu_state_round_trips() {
    let mut engine = engine(&[]);
    let cpu = engine.processor();
    let saved = state_with_distinct_registers(cpu);
    cpu.restore(&saved).unwrap();
    let saved = cpu.save();
    let kvm = to_kvm(&saved, THEN).unwrap();
    assert_eq!(kvm.tsc, THEN + 12_345);
    assert_eq!(kvm.regs.r15, 0x1010_1010_1010_1010);
    let later = THEN + 999;
    let moved = VcpuState {
        tsc: kvm.tsc + 999,
        ..kvm
    };
    assert_eq!(from_kvm(&moved, later, cpu.save()).unwrap(), saved);
}

#[test]
fn registers_map_to_kvm_fields() {
    let mut saved = state_with_distinct_registers(engine(&[]).processor());
    saved.state.segments[4].base = 0x7f00_0000_1000;
    let kvm = to_kvm(&saved, 0).unwrap();
    let general = [
        (kvm.regs.rax, 1),
        (kvm.regs.rcx, 2),
        (kvm.regs.rdx, 3),
        (kvm.regs.rbx, 4),
        (kvm.regs.rsp, 5),
        (kvm.regs.rbp, 6),
        (kvm.regs.rsi, 7),
        (kvm.regs.rdi, 8),
        (kvm.regs.r8, 9),
    ];
    for (register, value) in general {
        assert_eq!(register, value * 0x0101_0101_0101_0101);
    }
    let msr = |index| {
        let at = MSRS.iter().position(|&msr| msr == index).unwrap();
        kvm.msrs[at]
    };
    // LSTAR, SYSENTER_EIP, PAT, TSC_AUX.
    assert_eq!((msr(0xc000_0082), msr(0x176)), (0x0020_0002, 0x0080_0008));
    assert_eq!((msr(0x277), msr(0xc000_0103)), (reset_value(0x277), 7));
    assert_eq!(kvm.sregs.fs.base, 0x7f00_0000_1000);
    let (cs, efer) = (kvm.sregs.cs, kvm.sregs.efer);
    assert_eq!((cs.type_, cs.s, cs.present, cs.l, cs.db), (11, 1, 1, 1, 0));
    assert_eq!(efer & EFER_LMA, EFER_LMA);
    assert_eq!(kvm.debug.dr7, 0x000d_0702);
}

#[test]
fn guest_resumes_from_converted_state() {
    // mov eax, 5; sti; inc eax; hlt
    let mut engine = engine(&[0xb8, 5, 0, 0, 0, 0xfb, 0xff, 0xc0, 0xf4]);
    let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(std::io::sink())));
    assert_eq!(engine.run_for(&mut board, 2), None);
    let cpu = engine.processor();
    let saved = cpu.save();
    assert!(saved.interrupt_shadow && !saved.debug_shadow);
    let kvm = to_kvm(&saved, 0).unwrap();
    assert_eq!(
        u32::from(kvm.events.interrupt.shadow),
        KVM_X86_SHADOW_INT_STI
    );
    let mut back = from_kvm(&kvm, 0, saved.clone()).unwrap();
    assert!(back.tlb.present.is_empty() && back.tlb.global.is_empty());
    cpu.restore(&back).unwrap();
    back.tlb = saved.tlb.clone();
    assert_eq!(back, saved);
    engine.run_for(&mut board, 1);
    assert_eq!(engine.processor().registers().gpr[0], 6);
}

#[test]
fn sti_and_mov_ss_shadows_are_distinguished() {
    let mut saved = state_with_distinct_registers(engine(&[]).processor());
    saved.debug_shadow = true;
    let mut kvm = to_kvm(&saved, 0).unwrap();
    assert_eq!(
        u32::from(kvm.events.interrupt.shadow),
        KVM_X86_SHADOW_INT_MOV_SS
    );
    assert!(from_kvm(&kvm, 0, saved.clone()).unwrap().debug_shadow);
    kvm.events.interrupt.shadow = 3;
    let back = from_kvm(&kvm, 0, saved).unwrap();
    assert!(back.interrupt_shadow && !back.debug_shadow);
}

#[test]
fn cpl_maps_to_ss_dpl() {
    let mut saved = state_with_distinct_registers(engine(&[]).processor());
    // Use a null stack segment, which is allowed in 64-bit mode.
    (saved.state.cpl, saved.state.segments[2]) = (3, Segment::default());
    let kvm = to_kvm(&saved, 0).unwrap();
    let ss = kvm.sregs.ss;
    assert_eq!((ss.dpl, ss.present, ss.unusable), (3, 0, 1));
    assert_eq!(from_kvm(&kvm, 0, saved).unwrap().state.cpl, 3);
}

#[test]
fn conversion_to_kvm_error_names_the_unsupported_state() {
    let plain = state_with_distinct_registers(engine(&[]).processor());
    type Change = fn(&mut SavedCpu);
    let changes: [(&str, Change); 5] = [
        ("A20 gate", |saved| saved.a20 = false),
        ("debug exception", |saved| saved.trap_pending = true),
        ("shut down", |saved| saved.shutdown = true),
        ("PKRU", |saved| saved.state.pkru = 4),
        ("PKRS", |saved| saved.state.pkrs = 4),
    ];
    for (name, change) in changes {
        let mut saved = plain.clone();
        change(&mut saved);
        let error = to_kvm(&saved, 0).unwrap_err().to_string();
        assert!(error.contains(name), "{error}");
    }
}

#[test]
fn conversion_from_kvm_error_names_the_unsupported_state() {
    let saved = state_with_distinct_registers(engine(&[]).processor());
    type Change = fn(&mut VcpuState);
    let changes: [(&str, Change); 4] = [
        ("exception", |kvm| kvm.events.exception.injected = 1),
        ("exception", |kvm| kvm.events.interrupt.injected = 1),
        ("system management mode", |kvm| kvm.events.smi.smm = 1),
        ("XCR0", |kvm| kvm.vectors.xcr0 = 0x207),
    ];
    for (name, change) in changes {
        let mut kvm = to_kvm(&saved, 0).unwrap();
        change(&mut kvm);
        let error = from_kvm(&kvm, 0, saved.clone()).unwrap_err().to_string();
        assert!(error.contains(name), "{error}");
    }
}

#[test]
fn ymm_upper_halves_round_trip() {
    let mut saved = state_with_distinct_registers(engine(&[]).processor());
    let mut vectors = VectorState::default();
    (vectors.xcr0, vectors.ymm_upper[3]) = (7, [11, 12]);
    saved.vectors = Some(vectors);
    let kvm = to_kvm(&saved, 0).unwrap();
    assert_eq!(kvm.vectors.ymm_upper[3], [11, 12]);
    assert_eq!(
        from_kvm(&kvm, 0, saved.clone()).unwrap().vectors,
        saved.vectors
    );
}
