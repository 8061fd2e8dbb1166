//! Reports exits in `kvm_run`, and reads back the VMM's results.

use kvm_bindings::*;
use x86_dbt::Cpu;

use super::VcpuFile;
use super::registers::CR0_PG;
use crate::IoctlResult;
use crate::vm::context::AwaitedExit;
use crate::vm::debug::next_address;
use crate::vm::run_page::{AddressSpace, DeviceAccess, ExitState};
use crate::vm::vcpu::Vcpu;

pub(super) const RFLAGS_IF: u64 = 1 << 9;

impl VcpuFile {
    /// Reports the next exit that is queued, if there is one.
    pub(super) fn report_exit(&self, vcpu: &mut Vcpu) -> Option<IoctlResult> {
        if (vcpu.has_protected_memory || vcpu.context.has_faulted) && self.next_access_faults(vcpu)
        {
            self.write_exit(vcpu, KVM_EXIT_UNKNOWN);
            return Some(Err(libc::EFAULT));
        }
        if let Some(access) = vcpu.context.exits.pop_front() {
            if is_fetch(&vcpu.cpu, &access) {
                vcpu.context.cancel_exits();
                self.write_exit(vcpu, KVM_EXIT_INTERNAL_ERROR);
                self.page.set_emulation_failure();
                return Some(Ok(0));
            }
            let reason = match access.kind {
                AddressSpace::Port => KVM_EXIT_IO,
                AddressSpace::Memory => KVM_EXIT_MMIO,
            };
            self.write_exit(vcpu, reason);
            self.page.set_io_exit(&access);
            vcpu.context.awaited_exit = (!access.is_write).then_some(AwaitedExit::Device(access));
            return Some(Ok(0));
        }
        if let Some(exit) = vcpu.context.msrs.exit.take() {
            let reason = match exit.written {
                None => KVM_EXIT_X86_RDMSR,
                Some(_) => KVM_EXIT_X86_WRMSR,
            };
            self.write_exit(vcpu, reason);
            self.page.set_msr_exit(&exit);
            vcpu.context.awaited_exit = Some(AwaitedExit::Msr);
            return Some(Ok(0));
        }
        let reason = vcpu.context.plain_exit.take()?;
        self.write_exit(vcpu, reason);
        Some(Ok(0))
    }

    /// Whether the next queued access hits a slot whose host mapping forbids it. The emulator
    /// treats such memory as MMIO. A read is re-executed; a write is completed here once the
    /// mapping allows it.
    fn next_access_faults(&self, vcpu: &mut Vcpu) -> bool {
        let (context, slots) = (&mut vcpu.context, &mut self.vm.lock().slots);
        context.has_faulted = false;
        while let Some(access) = context.exits.front()
            && access.kind == AddressSpace::Memory
            && slots.is_ram(access.address, access.is_write)
        {
            if !access.is_write {
                context.exits.clear();
                return true;
            }
            if !slots.write(access.address, &access.data[..access.length.into()]) {
                context.has_faulted = true;
                return true;
            }
            vcpu.cpu
                .memory_written(access.address, access.length.into());
            context.exits.pop_front();
        }
        false
    }

    /// Copies the result of the last exit from `kvm_run`, for the restarted instruction.
    pub(super) fn complete_exit(&self, vcpu: &mut Vcpu) {
        let now = vcpu.cpu.ticks();
        match vcpu.context.awaited_exit.take() {
            None => {}
            Some(AwaitedExit::Msr) => vcpu.context.complete_msr(now, self.page.msr_result()),
            Some(AwaitedExit::Device(access)) => match access.string {
                None => vcpu
                    .context
                    .complete_read(now, self.page.read_data(access.kind)),
                Some(string) => {
                    let data = self.page.string_data(string.len());
                    vcpu.context.complete_string_read(now, data);
                }
            },
        }
    }

    /// Writes the fields of `kvm_run` that are common to all exits.
    pub(super) fn write_exit(&self, vcpu: &mut Vcpu, reason: u32) {
        let takes_interrupts = vcpu.cpu.registers().rflags & RFLAGS_IF != 0;
        let mut is_ready = takes_interrupts
            && !vcpu.cpu.vmm().interruptibility().interrupt_shadow
            && !vcpu.context.has_injection();
        if let Ok(irqchip) = self.vm.irqchip() {
            vcpu.context.priority = irqchip.lapics[self.index()].task_priority();
            is_ready = !irqchip.is_split || is_ready && irqchip.accepts_external(self.index());
        }
        let common = ExitState {
            takes_interrupts,
            is_ready,
            priority: vcpu.context.priority,
            apic_base: vcpu.context.apic_base,
        };
        self.page.set_exit(reason, common);
        self.store_in_run_page(vcpu);
    }
}

/// Whether `access` is an instruction fetch from MMIO, which KVM does not support. The emulator
/// fetches eight bytes at a time.
fn is_fetch(cpu: &Cpu, access: &DeviceAccess) -> bool {
    if access.is_write || access.kind != AddressSpace::Memory || access.length != 8 {
        return false;
    }
    let state = cpu.state();
    let linear = next_address(&state);
    let physical = match state.cr0 & CR0_PG {
        0 => Some(linear),
        _ => cpu.physical_address(linear),
    };
    physical.is_some_and(|at| (access.address..access.address + 8).contains(&at))
}
