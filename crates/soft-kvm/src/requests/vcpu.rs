//! A processor as the VMM has it: what can be read and set between two runs.

mod events;
mod exits;
mod fpu;
mod mp_state;
mod msrs;
mod registers;
mod run;

use std::ffi::c_int;
use std::sync::{Arc, OnceLock};

use kvm_bindings::*;
use kvm_state::processor::general;
use parking_lot::Mutex;
pub(crate) use registers::SYNCED_REGISTERS;
use x86_dbt::Kicker;

use crate::requests::argument::Argument;
use crate::requests::codes;
use crate::requests::system;
use crate::sys::clock::HZ;
use crate::vm::Machine;
use crate::vm::context::Pending;
use crate::vm::cpuid;
use crate::vm::debug;
use crate::vm::platform::Around;
use crate::vm::run_page::RunPage;
use crate::vm::vcpu::Guest;
use crate::vm::vcpu_handle::Seat;
use crate::{Answer, require};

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

    fn around<'a>(&'a self, own: &'a mut Pending) -> Around<'a> {
        Around {
            own,
            chips: self.machine.shared_chips(),
            id: self.index(),
        }
    }

    /// Must come before the vCPU touches memory.
    fn refresh(&self, guest: &mut Guest) -> Result<(), c_int> {
        if guest.is_outdated(self.machine.version()) {
            guest.arrange(&mut self.machine.lock())?;
        }
        Ok(())
    }

    pub(crate) fn ioctl(&self, number: u32, argument: Argument) -> Answer {
        let mut guest = self.seat.guest();
        self.refresh(&mut guest)?;
        if number == codes::RUN {
            return self.run(&mut guest);
        }
        let answer = self.access(&mut guest, number, argument);
        // Another thread may sleep in `KVM_RUN`.
        self.seat.call();
        answer
    }

    fn access(&self, guest: &mut Guest, number: u32, argument: Argument) -> Answer {
        let chips = || self.machine.flushed_chips().map_err(|_| libc::EINVAL);
        match number {
            codes::GET_REGS => argument.write(general(&guest.cpu.registers())),
            codes::SET_REGS => registers::set_general(guest, &argument.read()?),
            codes::GET_SREGS => argument.write(self.system(guest)),
            codes::SET_SREGS => self.set_system(guest, &argument.read()?),
            codes::GET_DEBUGREGS => argument.write(registers::debug(guest)),
            codes::SET_DEBUGREGS => registers::set_debug(guest, &argument.read()?),
            codes::GET_MSRS => self.read_msrs(guest, argument),
            codes::SET_MSRS => self.write_msrs(guest, argument),
            codes::GET_FPU => argument.write(fpu::fpu(&guest.cpu.state().fx)),
            codes::SET_FPU => fpu::set_fpu(&mut guest.cpu, &argument.read()?),
            codes::GET_XSAVE => argument.write(fpu::xsave(&guest.cpu)),
            codes::SET_XSAVE => fpu::set_xsave(&mut guest.cpu, &argument.read()?),
            codes::GET_XCRS => argument.write(fpu::xcrs(&guest.cpu)),
            codes::SET_XCRS => fpu::set_xcrs(&mut guest.cpu, &argument.read()?),
            codes::GET_LAPIC => argument.write(chips()?.lapic_state(self.index())?),
            codes::SET_LAPIC => chips()?.set_lapic_state(self.index(), &argument.read()?),
            codes::GET_CPUID2 => argument.fill(8, &self.cpuid.lock()),
            codes::SET_CPUID2 => self.describe(guest, argument.list()?),
            codes::GET_MP_STATE => argument.write(self.mp_state(guest)),
            codes::SET_MP_STATE => self.set_mp_state(guest, argument.read()?),
            codes::GET_VCPU_EVENTS => argument.write(self.events(guest)),
            codes::SET_VCPU_EVENTS => self.set_events(guest, &argument.read()?),
            codes::INTERRUPT => self.interrupt(guest, argument.read()?),
            codes::NMI => {
                events::queue_nmis(guest, 1);
                Ok(0)
            }
            codes::X86_SETUP_MCE => guest
                .pending
                .emulated
                .machine_check
                .set_up(argument.read()?),
            codes::X86_SET_MCE => events::machine_check(guest, &argument.read()?),
            codes::TRANSLATE => argument.write(translate(guest, argument.read()?)),
            codes::SET_GUEST_DEBUG => debug::set(guest, &argument.read()?),
            codes::SET_SIGNAL_MASK => set_signal_mask(guest, argument),
            codes::KVMCLOCK_CTRL => guest.pending.emulated.paravirt.note_stop(),
            codes::GET_SUPPORTED_HV_CPUID => system::ioctl(number, argument),
            codes::GET_TSC_KHZ => Ok((HZ / 1000).cast_signed()),
            // The counter has one rate, for which 0 stands as well.
            codes::SET_TSC_KHZ => require([0, HZ / 1000].contains(&(argument.number() as u32))),
            // The following features can only be switched off.
            codes::TPR_ACCESS_REPORTING | codes::SET_VAPIC_ADDR => {
                require(argument.read::<u64>()? == 0)
            }
            codes::GET_NESTED_STATE => argument.write(no_nested_state()),
            codes::SET_NESTED_STATE => {
                let [flags, format] = argument.read::<[u16; 2]>()?.map(u32::from);
                require(
                    flags & !KVM_STATE_NESTED_GIF_SET == 0 && format == KVM_STATE_NESTED_FORMAT_SVM,
                )
            }
            _ => Err(libc::EINVAL),
        }
    }

    /// Makes the processor the one that a VMM describes. It can no longer change once it has run.
    fn describe(&self, guest: &mut Guest, entries: Vec<kvm_cpuid_entry2>) -> Answer {
        let mut known = self.cpuid.lock();
        if guest.has_run {
            return require(entries == *known);
        }
        let cpuid = cpuid::described(&entries)?;
        if cpuid != guest.cpuid {
            guest.renew(cpuid)?;
            self.seat.is_renewed(guest);
        }
        *known = entries;
        Ok(0)
    }
}

fn set_signal_mask(guest: &mut Guest, argument: Argument) -> Answer {
    guest.signal_mask = if argument.number() == 0 {
        None
    } else {
        require(argument.read::<u32>()? == 8)?;
        let [_length, low, high] = argument.read::<[u32; 3]>()?.map(u64::from);
        Some(high << 32 | low)
    };
    Ok(0)
}

fn translate(guest: &Guest, linear_address: u64) -> kvm_translation {
    let found = match guest.cpu.state().cr0 & registers::CR0_PG {
        0 => (linear_address != u64::MAX).then_some(linear_address),
        _ => guest.cpu.physical_address(linear_address),
    };
    kvm_translation {
        linear_address,
        physical_address: found.unwrap_or(u64::MAX),
        valid: found.is_some().into(),
        writeable: 1,
        ..kvm_translation::default()
    }
}

/// A header alone: no guest has guests.
fn no_nested_state() -> [u8; 128] {
    const FORMAT_SVM: u8 = 1;
    let mut header = [0; 128];
    (header[2], header[4]) = (FORMAT_SVM, 128);
    header
}
