//! Reading and writing vCPU state with KVM ioctls.

use kvm_bindings::{
    KVM_MP_STATE_HALTED, KVM_MP_STATE_RUNNABLE, Msrs, kvm_lapic_state, kvm_mp_state, kvm_msr_entry,
    kvm_xsave,
};
use kvm_ioctls::{Cap, VcpuFd, VmFd};
use x86_dbt::VectorState;

use super::error::KvmStateError;
use super::{ioctls, kvm_error_for_step};
use crate::stop::EngineError;
use kvm_state::controllers::LapicRegisters;
use kvm_state::processor::{MSRS, VcpuState, reset_value};
use kvm_state::vectors;

/// Reads the registers. The vCPU must be at an instruction boundary.
pub(super) fn read_state(vm: &VmFd, vcpu: &VcpuFd) -> Result<VcpuState, EngineError> {
    let area = vcpu
        .get_xsave()
        .map_err(kvm_error_for_step("read the x87, SSE and AVX state"))?;
    let mut words = area.region.iter().flat_map(|word| word.to_le_bytes());
    let area = std::array::from_fn(|_| words.next().expect("4096 bytes"));
    let mut vectors = VectorState::default();
    if vm.check_extension(Cap::Xcrs) {
        let xcrs = vcpu.get_xcrs().map_err(kvm_error_for_step("read XCR0"))?;
        vectors.xcr0 = vectors::xcr0(&xcrs).unwrap_or(vectors.xcr0);
    }
    let msr =
        |index| read_msr(vcpu, index).map(|value| value.unwrap_or_else(|| reset_value(index)));
    let mut msrs = [0; MSRS.len()];
    for (value, index) in msrs.iter_mut().zip(MSRS) {
        *value = msr(index)?;
    }
    let halted = vcpu
        .get_mp_state()
        .map_err(kvm_error_for_step("read the MP state"))?;
    let mut state = VcpuState {
        regs: vcpu
            .get_regs()
            .map_err(kvm_error_for_step("read registers"))?,
        sregs: vcpu
            .get_sregs()
            .map_err(kvm_error_for_step("read system registers"))?,
        fx: [0; 512],
        vectors,
        debug: vcpu
            .get_debug_regs()
            .map_err(kvm_error_for_step("read debug registers"))?,
        msrs,
        events: vcpu
            .get_vcpu_events()
            .map_err(kvm_error_for_step("read pending events"))?,
        halted: halted.mp_state == KVM_MP_STATE_HALTED,
        // Read the TSC last, because it keeps advancing.
        tsc: msr(TSC)?,
    };
    vectors::take_area(&mut state, &area);
    Ok(state)
}

/// Writes the registers and the in-kernel local APIC, if any, in dependency order.
pub(super) fn write_state(
    vm: &VmFd,
    vcpu: &VcpuFd,
    state: &VcpuState,
    lapic: Option<&LapicRegisters>,
) -> Result<(), KvmStateError> {
    vcpu.set_sregs(&state.sregs)
        .map_err(kvm_error_for_step("set system registers"))?;
    vcpu.set_regs(&state.regs)
        .map_err(kvm_error_for_step("set registers"))?;
    if vm.check_extension(Cap::Xcrs) {
        vcpu.set_xcrs(&vectors::xcrs(state.vectors.xcr0))
            .map_err(kvm_error_for_step("set XCR0"))?;
    }
    let mut area = kvm_xsave::default();
    let bytes = vectors::area(state);
    for (word, bytes) in area.region.iter_mut().zip(bytes.as_chunks().0) {
        *word = u32::from_le_bytes(*bytes);
    }
    ioctls::set_xsave(vm, vcpu, &area)?;
    vcpu.set_debug_regs(&state.debug)
        .map_err(kvm_error_for_step("set debug registers"))?;
    for (index, value) in MSRS.into_iter().zip(state.msrs) {
        if !write_msr(vcpu, index, value)? && value != reset_value(index) {
            return Err(KvmStateError::Msr { index, value });
        }
    }
    set_tsc(vcpu, state.tsc)?;
    if let Some(lapic) = lapic {
        set_lapic(vcpu, lapic)?;
    }
    vcpu.set_vcpu_events(&state.events)
        .map_err(kvm_error_for_step("set pending events"))?;
    if lapic.is_some() {
        let mp_state = if state.halted {
            KVM_MP_STATE_HALTED
        } else {
            KVM_MP_STATE_RUNNABLE
        };
        vcpu.set_mp_state(kvm_mp_state { mp_state })
            .map_err(kvm_error_for_step("set the MP state"))?;
    }
    Ok(())
}

/// Sets the TSC exactly. KVM treats a write within one second of the expected value as vCPU
/// synchronization and substitutes its own, so a distant value is written first.
fn set_tsc(vcpu: &VcpuFd, tsc: u64) -> Result<(), KvmStateError> {
    for value in [tsc ^ 1 << 62, tsc] {
        if !write_msr(vcpu, TSC, value)? {
            return Err(KvmStateError::Msr { index: TSC, value });
        }
    }
    Ok(())
}

pub(super) fn lapic(vcpu: &VcpuFd) -> Result<LapicRegisters, EngineError> {
    let state = vcpu
        .get_lapic()
        .map_err(kvm_error_for_step("read the local APIC"))?;
    let byte = |at: usize| state.regs[at].cast_unsigned();
    Ok(LapicRegisters {
        page: std::array::from_fn(|register| {
            let at = 16 * register;
            u32::from_le_bytes([byte(at), byte(at + 1), byte(at + 2), byte(at + 3)])
        }),
        tsc_deadline: read_msr(vcpu, TSC_DEADLINE)?.unwrap_or(0),
    })
}

pub(super) fn set_lapic(vcpu: &VcpuFd, lapic: &LapicRegisters) -> Result<(), KvmStateError> {
    let mut state = kvm_lapic_state::default();
    for (register, value) in lapic.page.iter().enumerate() {
        for (at, byte) in value.to_le_bytes().into_iter().enumerate() {
            state.regs[16 * register + at] = byte.cast_signed();
        }
    }
    vcpu.set_lapic(&state)
        .map_err(kvm_error_for_step("set the local APIC"))?;
    // The deadline MSR takes effect only once the LVT selects TSC-deadline mode.
    let value = lapic.tsc_deadline;
    if value != 0 && !write_msr(vcpu, TSC_DEADLINE, value)? {
        let index = TSC_DEADLINE;
        return Err(KvmStateError::Msr { index, value });
    }
    Ok(())
}

/// Reads an MSR. Returns `None` if KVM does not support it.
fn read_msr(vcpu: &VcpuFd, index: u32) -> Result<Option<u64>, EngineError> {
    let mut msrs = single_msr(index, 0);
    let read = vcpu
        .get_msrs(&mut msrs)
        .map_err(kvm_error_for_step("read an MSR"))?;
    Ok((read == 1).then(|| msrs.as_slice()[0].data))
}

/// Writes an MSR. Returns whether KVM accepted the value.
fn write_msr(vcpu: &VcpuFd, index: u32, value: u64) -> Result<bool, EngineError> {
    let written = vcpu.set_msrs(&single_msr(index, value));
    Ok(written.map_err(kvm_error_for_step("set an MSR"))? == 1)
}

fn single_msr(index: u32, data: u64) -> Msrs {
    let entry = kvm_msr_entry {
        index,
        data,
        ..kvm_msr_entry::default()
    };
    Msrs::from_entries(&[entry]).expect("one fits")
}

const TSC: u32 = 0x10;
const TSC_DEADLINE: u32 = 0x6e0;
