//! Exits that the VMM handles, and its answers to them.

use kvm_bindings::*;
use x86_dbt::Cpu;

use super::Processor;
use super::registers::CR0_PG;
use crate::Answer;
use crate::vm::context::Asked;
use crate::vm::debug::next_address;
use crate::vm::run_page::{Common, DeviceAccess, Kind};
use crate::vm::vcpu::Guest;

pub(super) const RFLAGS_IF: u64 = 1 << 9;

impl Processor {
    /// Reports the next exit that is queued, if there is one.
    pub(super) fn report_exit(&self, guest: &mut Guest) -> Option<Answer> {
        if (guest.has_protected_memory || guest.pending.has_faulted) && self.faults(guest) {
            self.tell(guest, KVM_EXIT_UNKNOWN);
            return Some(Err(libc::EFAULT));
        }
        if let Some(access) = guest.pending.exits.pop_front() {
            if is_fetch(&guest.cpu, &access) {
                guest.pending.forget();
                self.tell(guest, KVM_EXIT_INTERNAL_ERROR);
                self.page.tell_no_code();
                return Some(Ok(0));
            }
            let reason = match access.kind {
                Kind::Port => KVM_EXIT_IO,
                Kind::Memory => KVM_EXIT_MMIO,
            };
            self.tell(guest, reason);
            self.page.tell_access(&access);
            guest.pending.asked = (!access.is_write).then_some(Asked::Device(access));
            return Some(Ok(0));
        }
        if let Some(question) = guest.pending.msrs.question.take() {
            let reason = match question.written {
                None => KVM_EXIT_X86_RDMSR,
                Some(_) => KVM_EXIT_X86_WRMSR,
            };
            self.tell(guest, reason);
            self.page.tell_msr(&question);
            guest.pending.asked = Some(Asked::Msr);
            return Some(Ok(0));
        }
        let reason = guest.pending.plain_exit.take()?;
        self.tell(guest, reason);
        Some(Ok(0))
    }

    /// Whether the next access is to a slot whose host memory forbids it. The processor takes such
    /// memory for a device. Its read is executed again; its write is done here once it is allowed.
    fn faults(&self, guest: &mut Guest) -> bool {
        let (pending, slots) = (&mut guest.pending, &mut self.machine.lock().slots);
        pending.has_faulted = false;
        while let Some(access) = pending.exits.front()
            && access.kind == Kind::Memory
            && slots.is_ram(access.address, access.is_write)
        {
            if !access.is_write {
                pending.exits.clear();
                return true;
            }
            if !slots.write(access.address, &access.data[..access.length.into()]) {
                pending.has_faulted = true;
                return true;
            }
            guest
                .cpu
                .memory_written(access.address, access.length.into());
            pending.exits.pop_front();
        }
        false
    }

    /// Gives the instruction that waits what the VMM has answered.
    pub(super) fn take_answer(&self, guest: &mut Guest) {
        let now = guest.cpu.ticks();
        match guest.pending.asked.take() {
            None => {}
            Some(Asked::Msr) => guest.pending.answer_msr(now, self.page.msr_answer()),
            Some(Asked::Device(access)) => match access.string {
                None => guest.pending.answer(now, self.page.answer(access.kind)),
                Some(string) => {
                    let data = self.page.string_answer(string.len());
                    guest.pending.answer_string(now, data);
                }
            },
        }
    }

    /// Writes to `kvm_run` what each exit has.
    pub(super) fn tell(&self, guest: &mut Guest, reason: u32) {
        let takes_interrupts = guest.cpu.registers().rflags & RFLAGS_IF != 0;
        let mut is_ready = takes_interrupts
            && !guest.cpu.interruptibility().interrupt_shadow
            && !guest.pending.has_injection();
        if let Ok(chips) = self.machine.chips() {
            guest.pending.priority = chips.lapics[self.index()].task_priority();
            is_ready = !chips.is_split || is_ready && chips.accepts_external(self.index());
        }
        let common = Common {
            takes_interrupts,
            is_ready,
            priority: guest.pending.priority,
            apic_base: guest.pending.apic_base,
        };
        self.page.leave(reason, common);
        self.store_in_run_page(guest);
    }
}

/// Whether a device was read for the next instruction itself, which KVM does not execute from
/// there. Code is read by eight bytes.
fn is_fetch(cpu: &Cpu, access: &DeviceAccess) -> bool {
    if access.is_write || access.kind != Kind::Memory || access.length != 8 {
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
