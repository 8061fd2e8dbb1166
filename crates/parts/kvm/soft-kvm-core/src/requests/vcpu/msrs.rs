//! `KVM_GET_MSRS` and `KVM_SET_MSRS`: both stop at the first entry that fails, and return the
//! number of entries before it.

use std::ffi::c_int;

use kvm_bindings::kvm_msr_entry;

use super::VcpuFile;
use super::registers::EFER_KNOWN;
use crate::IoctlResult;
use crate::requests::argument::Argument;
use crate::sys::clock::now;
use crate::vm::cpuid;
use crate::vm::msrs::{APIC_BASE, EFER, EmulatedMsrs, TSC, TSC_ADJUST};
use crate::vm::tsc::{TscRate, synchronize_tsc};
use crate::vm::vcpu::Vcpu;

fn read_msr_entries(argument: Argument) -> Result<Vec<kvm_msr_entry>, c_int> {
    const LIMIT: usize = 256;
    Some(argument.list()?)
        .filter(|entries| entries.len() < LIMIT)
        .ok_or(libc::E2BIG)
}

impl VcpuFile {
    pub(super) fn read_msrs(&self, vcpu: &mut Vcpu, argument: Argument) -> IoctlResult {
        let read = |entry: kvm_msr_entry| {
            let data = self.read_msr(vcpu, entry.index)?;
            Some(kvm_msr_entry { data, ..entry })
        };
        let entries: Vec<_> = read_msr_entries(argument)?
            .into_iter()
            .map_while(read)
            .collect();
        argument.write_entries(&entries)?;
        Ok((entries.len() as u32).cast_signed())
    }

    pub(super) fn write_msrs(&self, vcpu: &mut Vcpu, argument: Argument) -> IoctlResult {
        let write = |entry: &kvm_msr_entry| self.write_msr(vcpu, entry.index, entry.data);
        let written = read_msr_entries(argument)?
            .into_iter()
            .take_while(write)
            .count();
        Ok((written as u32).cast_signed())
    }

    fn read_msr(&self, vcpu: &mut Vcpu, index: u32) -> Option<u64> {
        if EmulatedMsrs::handles_msr(index) {
            return vcpu.context.emulated.read(index, true);
        }
        let value = vcpu
            .cpu
            .vmm_mut()
            .read_msr(&mut self.platform(&mut vcpu.context), index);
        // Read `TSC_ADJUST` as 0 if the CPU model lacks it, because VMMs save every listed MSR.
        value.or_else(|| (index == TSC_ADJUST).then_some(0))
    }

    fn write_msr(&self, vcpu: &mut Vcpu, index: u32, value: u64) -> bool {
        match index {
            TSC => self.set_tsc(vcpu, value),
            TSC_ADJUST => vcpu.cpu.vmm_mut().set_tsc_adjust(value),
            APIC_BASE if vcpu.context.is_apic_base(value) => self.set_apic_base(vcpu, value),
            EFER if value & !EFER_KNOWN == 0 => vcpu.change_state(|state| state.efer = value),
            _ if EmulatedMsrs::handles_msr(index) => {
                return vcpu.context.emulated.write(index, value, true);
            }
            _ => {
                return vcpu.cpu.vmm_mut().write_msr(
                    &mut self.platform(&mut vcpu.context),
                    index,
                    value,
                );
            }
        }
        true
    }

    /// Sets the TSC, synchronized with the other vCPUs if the value is close to theirs.
    fn set_tsc(&self, vcpu: &mut Vcpu, value: u64) {
        let rate = vcpu.context.tsc_rate;
        let own = value.wrapping_sub(rate.ticks(now()));
        let offset = synchronize_tsc(&mut self.vm.lock().tsc, self.id, rate, own, value == 0);
        vcpu.cpu.vmm_mut().set_tsc_offset(offset);
        vcpu.context.emulated.paravirt.clock_changed();
        self.update_deadline_timer(vcpu);
    }

    /// `KVM_SET_TSC_KHZ`. As in KVM, the TSC offset is unchanged, so vCPUs with the same rate
    /// remain synchronized.
    pub(super) fn set_tsc_khz(&self, vcpu: &mut Vcpu, khz: u32) -> IoctlResult {
        let (old, rate) = (vcpu.context.tsc_rate, TscRate::from_khz(khz)?);
        if !vcpu.has_run {
            let model = if vcpu.cpuid == cpuid::default_model(self.id, old) {
                cpuid::default_model(self.id, rate)
            } else {
                cpuid::from_entries(&self.cpuid.lock(), rate)?
            };
            self.set_model(vcpu, model)?;
        }
        vcpu.context.tsc_rate = rate;
        vcpu.context.emulated.paravirt.clock_changed();
        if let Ok(mut irqchip) = self.vm.irqchip() {
            irqchip.set_tsc_hz(self.id, vcpu.context.tsc_rate.hz());
        }
        Ok(0)
    }

    /// Passes the TSC offset to the APIC's TSC-deadline timer. Call after each change of the TSC.
    pub(super) fn update_deadline_timer(&self, vcpu: &Vcpu) {
        if let Ok(mut irqchip) = self.vm.irqchip() {
            irqchip.lapics[self.index()].set_tsc_offset(vcpu.cpu.vmm().tsc_offset());
        }
    }
}
