//! `KVM_GET_MSRS` and `KVM_SET_MSRS`: both stop at the first entry that fails, and return the
//! number of entries before it.

use std::ffi::c_int;

use kvm_bindings::kvm_msr_entry;

use super::Processor;
use super::registers::EFER_KNOWN;
use crate::Answer;
use crate::requests::argument::Argument;
use crate::sys::clock::now;
use crate::vm::msrs::{APIC_BASE, EFER, EmulatedMsrs, TSC, TSC_ADJUST};
use crate::vm::tsc::guests_counter;
use crate::vm::vcpu::Guest;

fn entries(argument: Argument) -> Result<Vec<kvm_msr_entry>, c_int> {
    const LIMIT: usize = 256;
    Some(argument.list()?)
        .filter(|entries| entries.len() < LIMIT)
        .ok_or(libc::E2BIG)
}

impl Processor {
    pub(super) fn read_msrs(&self, guest: &mut Guest, argument: Argument) -> Answer {
        let read = |entry: kvm_msr_entry| {
            let data = self.read_msr(guest, entry.index)?;
            Some(kvm_msr_entry { data, ..entry })
        };
        let entries: Vec<_> = entries(argument)?.into_iter().map_while(read).collect();
        argument.write_entries(&entries)?;
        Ok((entries.len() as u32).cast_signed())
    }

    pub(super) fn write_msrs(&self, guest: &mut Guest, argument: Argument) -> Answer {
        let write = |entry: &kvm_msr_entry| self.write_msr(guest, entry.index, entry.data);
        let written = entries(argument)?.into_iter().take_while(write).count();
        Ok((written as u32).cast_signed())
    }

    fn read_msr(&self, guest: &mut Guest, index: u32) -> Option<u64> {
        if EmulatedMsrs::owns(index) {
            return guest.pending.emulated.read(index, true);
        }
        let value = guest.cpu.msr(&mut self.around(&mut guest.pending), index);
        // VMMs save all listed MSRs, also those that their model lacks.
        value.or_else(|| (index == TSC_ADJUST).then_some(0))
    }

    fn write_msr(&self, guest: &mut Guest, index: u32, value: u64) -> bool {
        match index {
            TSC => self.set_counter(guest, value),
            TSC_ADJUST => guest.cpu.set_tsc_adjust(value),
            APIC_BASE if guest.pending.is_apic_base(value) => self.set_apic_base(guest, value),
            EFER if value & !EFER_KNOWN == 0 => guest.change_state(|state| state.efer = value),
            _ if EmulatedMsrs::owns(index) => {
                return guest.pending.emulated.write(index, value, true);
            }
            _ => {
                return guest
                    .cpu
                    .set_msr(&mut self.around(&mut guest.pending), index, value);
            }
        }
        true
    }

    /// Gives the processor the counter of the others if its VMM means the same time.
    fn set_counter(&self, guest: &mut Guest, value: u64) {
        let own = value.wrapping_sub(now());
        let offset = guests_counter(&mut self.machine.lock().counter, self.id, own, value == 0);
        guest.cpu.set_tsc_offset(offset);
        guest.pending.emulated.paravirt.clock_changed();
        self.update_deadline_timer(guest);
    }

    /// Must follow each change of the time-stamp counter, by which the APIC's timer can count.
    pub(super) fn update_deadline_timer(&self, guest: &Guest) {
        if let Ok(mut chips) = self.machine.chips() {
            chips.lapics[self.index()].set_tsc_offset(guest.cpu.tsc_offset());
        }
    }
}
