//! Converts vCPU state between the [`SavedCpu`] of `x86-dbt` and KVM's structures.
//!
//! The TLB is dropped in both directions, which the guest sees as a flush.

use kvm_bindings::{
    KVM_VCPUEVENT_VALID_NMI_PENDING, KVM_VCPUEVENT_VALID_SHADOW, KVM_X86_SHADOW_INT_MOV_SS,
    KVM_X86_SHADOW_INT_STI, kvm_debugregs, kvm_dtable, kvm_regs, kvm_segment, kvm_sregs,
    kvm_vcpu_events,
};
use x86_dbt::internal::mmu::SavedTlb;
use x86_dbt::{Msr, Registers, SavedCpu, Segment, State, TableRegister, VectorState};

use crate::Foreign;
use crate::segments::{segment, table};

/// The converted MSRs, apart from those in `kvm_sregs`: first `State::msrs` in order, then the
/// default memory type and the MTRRs.
pub const MSRS: [u32; 38] = [
    0xc000_0081, // STAR, LSTAR, CSTAR, FMASK
    0xc000_0082,
    0xc000_0083,
    0xc000_0084,
    0xc000_0102, // KERNEL_GS_BASE
    0x174,       // SYSENTER_CS, SYSENTER_ESP, SYSENTER_EIP
    0x175,
    0x176,
    0x277,       // PAT
    0xc000_0103, // TSC_AUX
    0x2ff,       // MTRR_DEF_TYPE
    0x200,
    0x201,
    0x202,
    0x203,
    0x204,
    0x205,
    0x206,
    0x207,
    0x208,
    0x209,
    0x20a,
    0x20b,
    0x20c,
    0x20d,
    0x20e,
    0x20f,
    0x250,
    0x258,
    0x259,
    0x268,
    0x269,
    0x26a,
    0x26b,
    0x26c,
    0x26d,
    0x26e,
    0x26f,
];
/// The number of MSRs that are copied from `State::msrs`. That array has one more element, the TSC
/// offset.
const IN_STATE: usize = 10;
const MTRR_DEFAULT: usize = IN_STATE;
const MTRRS: usize = MTRR_DEFAULT + 1;

/// The reset value of an MSR in [`MSRS`].
pub fn reset_value(index: u32) -> u64 {
    match index {
        0x277 => 0x0007_0406_0007_0406,
        _ => 0,
    }
}

/// The state of a KVM vCPU at an instruction boundary, without its local APIC.
#[derive(Clone, Debug, PartialEq)]
pub struct VcpuState {
    /// General registers, RIP and RFLAGS.
    pub regs: kvm_regs,
    /// Segments, control registers and EFER.
    pub sregs: kvm_sregs,
    /// x87 and SSE as FXSAVE64 stores them.
    pub fx: [u8; 512],
    /// XCR0 and the upper halves of the YMM registers.
    pub vectors: VectorState,
    /// Debug registers.
    pub debug: kvm_debugregs,
    /// In the order of [`MSRS`].
    pub msrs: [u64; MSRS.len()],
    /// The time-stamp counter as the guest reads it.
    pub tsc: u64,
    /// The interrupt shadow, NMI blocking and pending events.
    pub events: kvm_vcpu_events,
    /// The vCPU is halted.
    pub halted: bool,
}

/// Converts a saved vCPU to KVM's format. `tsc` is the VM's current counter, to which the guest's
/// TSC offset is added.
///
/// # Errors
///
/// Fails if KVM's structures cannot represent part of the state.
pub fn to_kvm(saved: &SavedCpu, tsc: u64) -> Result<VcpuState, Foreign> {
    let state = &saved.state;
    let foreign = [
        (
            "state of hardware virtualization",
            saved.svm.is_some() || saved.vmx.is_some(),
        ),
        ("A20 gate, which is closed", !saved.a20),
        ("debug exception, which is pending", saved.trap_pending),
        ("processor, which has shut down", saved.shutdown),
        ("PKRU", state.pkru != 0),
        ("PKRS", state.pkrs != 0),
    ];
    if let Some((field, _)) = foreign.iter().find(|(_, is_foreign)| *is_foreign) {
        return Err(Foreign::to_kvm(field));
    }
    let mut msrs = [0; MSRS.len()];
    msrs[..IN_STATE].copy_from_slice(&state.msrs[..IN_STATE]);
    msrs[MTRR_DEFAULT] = saved.mtrr_default;
    msrs[MTRRS..].copy_from_slice(&saved.mtrrs);
    let [d0, d1, d2, d3, _, _, dr6, dr7] = state.debug;
    Ok(VcpuState {
        regs: general(&state.registers),
        sregs: system(state),
        fx: state.fx,
        vectors: saved.vectors.clone().unwrap_or_default(),
        debug: kvm_debugregs {
            db: [d0, d1, d2, d3],
            dr6,
            dr7,
            ..kvm_debugregs::default()
        },
        msrs,
        tsc: tsc.wrapping_add(state[Msr::TscOffset]),
        events: events_to_kvm(saved),
        halted: state.halted,
    })
}

/// Converts a vCPU from KVM's format. `tsc` is the VM's current counter. `blank` supplies the
/// remaining fields, such as the CPU model and instruction count. The caller must load the PDPTEs
/// from guest memory.
///
/// # Errors
///
/// Fails if an event is being delivered, or the vCPU uses a feature that the emulator lacks.
pub fn from_kvm(kvm: &VcpuState, tsc: u64, mut blank: SavedCpu) -> Result<SavedCpu, Foreign> {
    let (sregs, events) = (&kvm.sregs, &kvm.events);
    let foreign = [
        ("exception, which is pending", is_delivering(events)),
        ("system management mode", events.smi.smm != 0),
        ("system management interrupt", events.smi.pending != 0),
        ("XCR0", kvm.vectors.xcr0 & !XCR0_KNOWN != 0),
    ];
    if let Some((field, _)) = foreign.iter().find(|(_, is_foreign)| *is_foreign) {
        return Err(Foreign::from_kvm(field));
    }
    let state = &mut blank.state;
    state.registers = registers(&kvm.regs);
    take_system(state, sregs);
    state.debug[..4].copy_from_slice(&kvm.debug.db);
    (state.debug[6], state.debug[7]) = (kvm.debug.dr6, kvm.debug.dr7);
    state.msrs[..IN_STATE].copy_from_slice(&kvm.msrs[..IN_STATE]);
    state[Msr::TscOffset] = kvm.tsc.wrapping_sub(tsc);
    // MXCSR_MASK is a property of the CPU, not guest state.
    let mask = <[u8; 4]>::try_from(&state.fx[MXCSR_MASK]).expect("four bytes");
    state.fx = kvm.fx;
    state.fx[MXCSR_MASK].copy_from_slice(&mask);
    state.halted = kvm.halted;
    let shadow = u32::from(events.interrupt.shadow);
    blank.interrupt_shadow = shadow != 0;
    // AMD CPUs do not distinguish the STI shadow from the MOV SS shadow.
    blank.debug_shadow = shadow == KVM_X86_SHADOW_INT_MOV_SS;
    blank.nmi_blocked = events.nmi.masked != 0;
    (blank.trap_pending, blank.shutdown) = (false, false);
    (blank.fault_tick, blank.faults) = (0, 0);
    blank.mtrr_default = kvm.msrs[MTRR_DEFAULT];
    blank.mtrrs.copy_from_slice(&kvm.msrs[MTRRS..]);
    (blank.a20, blank.pdptes) = (true, None);
    blank.tlb = SavedTlb::default();
    let vectors = Some(kvm.vectors.clone());
    blank.vectors = vectors.filter(|vectors| *vectors != VectorState::default());
    Ok(blank)
}

/// Loads `sregs` into `state`, and derives the CPL from SS.
pub fn take_system(state: &mut State, sregs: &kvm_sregs) {
    let segments = [sregs.es, sregs.cs, sregs.ss, sregs.ds, sregs.fs, sregs.gs];
    state.segments = segments.map(from_kvm_segment);
    (state.ldtr, state.tr) = (from_kvm_segment(sregs.ldt), from_kvm_segment(sregs.tr));
    (state.gdtr, state.idtr) = (from_kvm_dtable(sregs.gdt), from_kvm_dtable(sregs.idt));
    (state.cr0, state.cr2) = (sregs.cr0, sregs.cr2);
    (state.cr3, state.cr4) = (sregs.cr3, sregs.cr4);
    state.efer = sregs.efer;
    state.cpl = sregs.ss.dpl;
}

/// Whether KVM is delivering an event. The vCPU can be converted only once that is complete.
pub fn is_delivering(events: &kvm_vcpu_events) -> bool {
    let (exception, interrupt) = (&events.exception, &events.interrupt);
    let all = [
        exception.injected,
        exception.pending,
        interrupt.injected,
        events.nmi.injected,
        events.triple_fault.pending,
    ];
    all.iter().any(|is_there| *is_there != 0)
}

/// Whether the vCPU uses PAE paging, which caches four PDPTEs in registers.
pub fn has_pdptes(saved: &SavedCpu) -> bool {
    let state = &saved.state;
    let paging = state.cr0 & CR0_PG != 0 && state.cr4 & CR4_PAE != 0;
    paging && state.efer & EFER_LMA == 0
}

/// Converts the general registers to KVM's format.
pub fn general(from: &Registers) -> kvm_regs {
    let [
        rax,
        rcx,
        rdx,
        rbx,
        rsp,
        rbp,
        rsi,
        rdi,
        r8,
        r9,
        r10,
        r11,
        r12,
        r13,
        r14,
        r15,
    ] = from.gpr;
    kvm_regs {
        rax,
        rbx,
        rcx,
        rdx,
        rsi,
        rdi,
        rsp,
        rbp,
        r8,
        r9,
        r10,
        r11,
        r12,
        r13,
        r14,
        r15,
        rip: from.rip,
        rflags: from.rflags,
    }
}

/// Converts the general registers from KVM's format.
pub fn registers(from: &kvm_regs) -> Registers {
    Registers {
        gpr: [
            from.rax, from.rcx, from.rdx, from.rbx, from.rsp, from.rbp, from.rsi, from.rdi,
            from.r8, from.r9, from.r10, from.r11, from.r12, from.r13, from.r14, from.r15,
        ],
        rip: from.rip,
        rflags: from.rflags,
    }
}

/// Converts the system registers to KVM's format, except CR8 and the APIC base.
pub fn system(state: &State) -> kvm_sregs {
    let [es, cs, ss, ds, fs, gs] = state.segments.map(to_kvm_segment_with_usability);
    kvm_sregs {
        cs,
        ds,
        es,
        fs,
        gs,
        // KVM takes the CPL from SS.DPL.
        ss: kvm_segment {
            dpl: state.cpl,
            ..ss
        },
        tr: to_kvm_segment_with_usability(state.tr),
        ldt: to_kvm_segment_with_usability(state.ldtr),
        gdt: table(state.gdtr),
        idt: table(state.idtr),
        cr0: state.cr0,
        cr2: state.cr2,
        cr3: state.cr3,
        cr4: state.cr4,
        efer: state.efer,
        ..kvm_sregs::default()
    }
}

fn events_to_kvm(saved: &SavedCpu) -> kvm_vcpu_events {
    let mut events = kvm_vcpu_events {
        flags: KVM_VCPUEVENT_VALID_SHADOW | KVM_VCPUEVENT_VALID_NMI_PENDING,
        ..kvm_vcpu_events::default()
    };
    let shadow = match (saved.interrupt_shadow, saved.debug_shadow) {
        (false, _) => 0,
        (true, false) => KVM_X86_SHADOW_INT_STI,
        (true, true) => KVM_X86_SHADOW_INT_MOV_SS,
    };
    events.interrupt.shadow = u8::try_from(shadow).expect("two bits");
    events.nmi.masked = u8::from(saved.nmi_blocked);
    events
}

/// Converts a segment, and marks it unusable if it is not present.
fn to_kvm_segment_with_usability(from: Segment) -> kvm_segment {
    let segment = segment(from);
    kvm_segment {
        unusable: 1 - segment.present,
        ..segment
    }
}

fn from_kvm_segment(from: kvm_segment) -> Segment {
    let fields = [
        (from.type_ & 15, 0),
        (from.s & 1, 4),
        (from.dpl & 3, 5),
        (from.present & u8::from(from.unusable == 0), 7),
        (from.avl & 1, 12),
        (from.l & 1, 13),
        (from.db & 1, 14),
        (from.g & 1, 15),
    ];
    let attributes = fields.iter().map(|&(value, at)| u16::from(value) << at);
    Segment {
        selector: from.selector,
        attributes: attributes.sum(),
        limit: from.limit,
        base: from.base,
    }
}

fn from_kvm_dtable(from: kvm_dtable) -> TableRegister {
    TableRegister {
        base: from.base,
        limit: from.limit,
    }
}

const CR0_PG: u64 = 1 << 31;
const CR4_PAE: u64 = 1 << 5;
const EFER_LMA: u64 = 1 << 10;
/// x87, SSE and AVX.
const XCR0_KNOWN: u64 = 7;
/// The bytes of `MXCSR_MASK` in the FXSAVE area.
const MXCSR_MASK: std::ops::Range<usize> = 28..32;
