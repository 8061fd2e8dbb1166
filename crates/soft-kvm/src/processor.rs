//! A processor as the VMM has it: what can be read and set between two runs.

mod debug;
mod events;
mod fpu;
mod msrs;
mod run;

use std::ffi::c_int;
use std::sync::{Arc, OnceLock};

pub(crate) use debug::{Debug, DebugExit};
use kvm_bindings::*;
use kvm_state::processor::{VcpuState, from_kvm, general, registers, take_system, to_kvm};
use kvm_state::vectors;
pub(crate) use msrs::{CommonCounter, TSC_OFFSET};
use parking_lot::Mutex;
use x86_dbt::Kicker;

use crate::argument::Argument;
use crate::chips::APIC_BASE;
use crate::clock::{HZ, now};
use crate::machine::{Guest, Machine};
use crate::run_page::RunPage;
use crate::seat::Seat;
use crate::{Answer, controllers, cpuid, request};

#[derive(Debug)]
pub(crate) struct Processor {
    machine: Arc<Machine>,
    id: u32,
    seat: Arc<Seat>,
    page: Arc<RunPage>,
    /// Ends its runs, once it has run and can no longer be made anew.
    kicker: OnceLock<Kicker>,
    /// As the VMM has described it.
    cpuid: Mutex<Vec<kvm_cpuid_entry2>>,
}

impl Processor {
    pub(crate) fn new(machine: Arc<Machine>, id: u32, seat: Arc<Seat>, page: Arc<RunPage>) -> Self {
        Self {
            machine,
            id,
            seat,
            page,
            kicker: OnceLock::new(),
            cpuid: Mutex::default(),
        }
    }

    fn index(&self) -> usize {
        self.id as usize
    }

    fn with<T>(&self, act: impl FnOnce(&mut Guest) -> T) -> T {
        act(&mut self.seat.guest())
    }

    /// Its registers in KVM's structures.
    fn state(&self) -> Result<VcpuState, c_int> {
        self.with(|guest| to_kvm(&guest.cpu.save(), now()).map_err(|_| libc::EINVAL))
    }

    fn change(&self, change: impl FnOnce(&mut VcpuState) -> Answer) -> Answer {
        self.with(|guest| {
            let (time, saved) = (now(), guest.cpu.save());
            let mut state = to_kvm(&saved, time).map_err(|_| libc::EINVAL)?;
            let answer = change(&mut state)?;
            let pdptes = saved.pdptes;
            let mut saved = from_kvm(&state, time, saved).map_err(|_| libc::EINVAL)?;
            saved.pdptes = pdptes;
            if saved.state.fx != guest.cpu.state().fx {
                // The processor has reserved bits as they must be, whatever the VMM wrote there.
                guest.cpu.set_state(&saved.state);
                saved.state.fx = guest.cpu.state().fx;
            }
            guest.cpu.restore(&saved).map_err(|_| libc::EINVAL)?;
            Ok(answer)
        })
    }

    /// Does what a request asks for. `size` is that of its argument.
    pub(crate) fn ioctl(self: &Arc<Self>, number: u32, size: usize, argument: Argument) -> Answer {
        match number {
            request::RUN => self.run(),
            request::GET_REGS => argument.write(self.with(|guest| general(&guest.cpu.registers()))),
            request::SET_REGS => self.set_registers(&argument.read()?),
            request::GET_SREGS => argument.write(self.system()?),
            request::SET_SREGS => self.set_system(&argument.read()?),
            request::TRANSLATE => self.translate(argument),
            request::INTERRUPT => {
                let wanted = argument.read::<kvm_interrupt>()?;
                let vector = u8::try_from(wanted.irq).map_err(|_| libc::EINVAL)?;
                self.with(|guest| guest.pending.interrupt = Some(vector));
                self.seat.call();
                Ok(0)
            }
            request::NMI => {
                self.with(|guest| guest.pending.nmi = true);
                self.seat.call();
                Ok(0)
            }
            request::GET_MSRS => self.read_msrs(argument),
            request::SET_MSRS => self.write_msrs(argument),
            request::GET_FPU => argument.write(fpu::fpu(&self.state()?.fx)),
            request::SET_FPU => {
                let new = argument.read()?;
                self.change(|state| fpu::set_fpu(&new, &mut state.fx))
            }
            request::GET_XSAVE => argument.write(vectors::area(&self.state()?)),
            request::SET_XSAVE => {
                let area = argument.read()?;
                self.change(|state| {
                    vectors::take_area(state, &area);
                    Ok(0)
                })
            }
            request::GET_XCRS => argument.write(vectors::xcrs(self.state()?.vectors.xcr0)),
            request::SET_XCRS => {
                let xcr0 = vectors::xcr0(&argument.read()?);
                self.change(|state| {
                    state.vectors.xcr0 = xcr0.unwrap_or(state.vectors.xcr0);
                    Ok(0)
                })
            }
            request::GET_LAPIC => {
                let mut chips = self.machine.chips()?;
                let lapic = &mut chips.lapics[self.index()];
                lapic.advance(now());
                argument.write(controllers::lapic(lapic)?)
            }
            request::SET_LAPIC => {
                let mut chips = self.machine.chips()?;
                let lapic = &mut chips.lapics[self.index()];
                controllers::set_lapic(lapic, self.id, &argument.read()?)
            }
            request::SET_CPUID2 => {
                let entries = argument.list()?;
                let mut known = self.cpuid.lock();
                self.describe(&entries, entries == *known)?;
                *known = entries;
                Ok(0)
            }
            request::GET_CPUID2 => argument.fill(8, &self.cpuid.lock()),
            request::GET_MP_STATE => {
                let mut guest = self.seat.guest();
                // Messages that start or stop it have reached it.
                self.is_started(&mut guest);
                let mp_state = guest.mp_state;
                argument.write(kvm_mp_state { mp_state })
            }
            request::SET_MP_STATE => {
                let wanted = argument.read::<kvm_mp_state>()?.mp_state;
                self.with(|guest| guest.mp_state = wanted);
                self.seat.call();
                Ok(0)
            }
            request::SET_GUEST_DEBUG => {
                let wanted = argument.read()?;
                self.with(|guest| debug::set(guest, &wanted))
            }
            request::GET_PIT2_OR_VCPU_EVENTS => argument.write(self.events()?),
            request::SET_PIT2_OR_VCPU_EVENTS => self.set_events(argument.read()?),
            request::GET_DEBUGREGS => argument.write(self.state()?.debug),
            request::SET_TSC_KHZ_OR_DEBUGREGS if size > 0 => {
                let debug = argument.read()?;
                self.change(|state| {
                    state.debug = debug;
                    Ok(0)
                })
            }
            // Its counter has one rate.
            request::SET_TSC_KHZ_OR_DEBUGREGS if argument.number() != u64::from(HZ / 1000) => {
                Err(libc::EINVAL)
            }
            request::GET_TSC_KHZ => Ok((HZ / 1000).cast_signed()),
            request::GET_NESTED_STATE => argument.write(no_nested_state()),
            // There is nothing to do for these.
            request::SET_TSC_KHZ_OR_DEBUGREGS
            | request::SET_SIGNAL_MASK
            | request::TPR_ACCESS_REPORTING
            | request::SET_VAPIC_ADDR
            | request::KVMCLOCK_CTRL
            | request::SET_NESTED_STATE => Ok(0),
            _ => Err(libc::ENOTTY),
        }
    }

    /// Makes the processor the one that a VMM describes. It can no longer change once it has run.
    fn describe(&self, entries: &[kvm_cpuid_entry2], is_same: bool) -> Answer {
        let mut guest = self.seat.guest();
        if guest.has_run {
            return if is_same { Ok(0) } else { Err(libc::EINVAL) };
        }
        let cpuid = cpuid::described(self.id, entries);
        if cpuid != guest.cpuid {
            guest.renew(cpuid)?;
            self.seat.is_renewed(&guest);
        }
        Ok(0)
    }

    fn set_registers(&self, new: &kvm_regs) -> Answer {
        let new = registers(new);
        self.with(|guest| {
            if new.rip != guest.cpu.registers().rip {
                // An instruction that waits for a device is never completed.
                guest.pending.forget();
            }
            guest.cpu.set_registers(&new);
        });
        Ok(0)
    }

    fn system(&self) -> Result<kvm_sregs, c_int> {
        let mut sregs = self.state()?.sregs;
        let guest = self.seat.guest();
        let pending = &guest.pending;
        if let Some(vector) = pending.interrupt {
            sregs.interrupt_bitmap[usize::from(vector / 64)] = 1 << (vector % 64);
        }
        (sregs.apic_base, sregs.cr8) = (pending.apic_base, pending.priority.into());
        if let Ok(chips) = self.machine.chips() {
            let lapic = &chips.lapics[self.index()];
            let base = lapic.state().apic_base;
            (sregs.apic_base, sregs.cr8) = (base, lapic.task_priority().into());
        }
        Ok(sregs)
    }

    fn set_system(&self, sregs: &kvm_sregs) -> Answer {
        const EFER_LMA: u64 = 1 << 10;
        let priority = sregs.cr8 as u8 & 15;
        let mut guest = self.seat.guest();
        let old = guest.cpu.state();
        let mut state = guest.cpu.state();
        take_system(&mut state, sregs);
        guest.cpu.set_state(&state);
        let new = guest.cpu.state();
        // The processor drops bits that it does not have.
        let is_known = new.cr4 == sregs.cr4 && (new.efer ^ sregs.efer) & !EFER_LMA == 0;
        if !is_known || sregs.cr0 >> 32 != 0 {
            guest.cpu.set_state(&old);
            return Err(libc::EINVAL);
        }
        (guest.pending.apic_base, guest.pending.priority) = (sregs.apic_base, priority);
        let mut words = (0..).zip(sregs.interrupt_bitmap);
        if let Some((at, word)) = words.find(|(_, word)| *word != 0) {
            let vector = at * 64 + word.trailing_zeros();
            guest.pending.interrupt = u8::try_from(vector).ok();
        }
        if let Ok(mut chips) = self.machine.chips() {
            let lapic = &mut chips.lapics[self.index()];
            lapic
                .write_msr(APIC_BASE, sregs.apic_base)
                .map_err(|_| libc::EINVAL)?;
            lapic.set_task_priority(priority);
        }
        Ok(0)
    }

    fn translate(&self, argument: Argument) -> Answer {
        const CR0_PG: u64 = 1 << 31;
        let mut translation = argument.read::<kvm_translation>()?;
        let address = translation.linear_address;
        let found = self.with(|guest| match guest.cpu.state().cr0 & CR0_PG {
            0 => (address != u64::MAX).then_some(address),
            _ => guest.cpu.physical_address(address),
        });
        translation.physical_address = found.unwrap_or(u64::MAX);
        (translation.valid, translation.writeable) = (found.is_some().into(), 1);
        argument.write(translation)
    }
}

/// A header alone: no guest has guests.
fn no_nested_state() -> [u8; 128] {
    const FORMAT_SVM: u8 = 1;
    let mut header = [0; 128];
    (header[2], header[4]) = (FORMAT_SVM, 128);
    header
}
