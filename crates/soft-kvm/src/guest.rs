//! A processor, with all that belongs to it alone.

use std::ffi::c_int;
use std::sync::Arc;

use kvm_bindings::{KVM_MP_STATE_RUNNABLE, KVM_MP_STATE_UNINITIALIZED};
use x86_dbt::{Cpu, Cpuid, Ram};

use crate::cpuid;
use crate::machine::State;
use crate::native::Native;
use crate::pending::Pending;
use crate::processor::Debug;

#[derive(Debug)]
pub(crate) struct Guest {
    pub(crate) cpu: Cpu,
    pub(crate) cpuid: Cpuid,
    pub(crate) pending: Pending,
    /// `KVM_MP_STATE_*`.
    pub(crate) mp_state: u32,
    pub(crate) debug: Debug,
    pub(crate) native: Native,
    /// Its model cannot be changed any more.
    pub(crate) has_run: bool,
    /// Some slot logged dirty pages when it was last arranged.
    pub(crate) is_logged: bool,
    /// The [version](State::version) of the machine that it was last arranged for.
    version: u64,
    /// Which of the [memories](crate::slots::Slots::ram) the processor has.
    edition: u64,
}

// SAFETY: the counts of a processor's decoded code are not atomic. All of them are in here, behind
// one lock, and there is no observer.
unsafe impl Send for Guest {}

impl Guest {
    pub(crate) fn new(id: u32, ram: Ram) -> Result<Self, c_int> {
        const APIC_ON: u64 = 0xfee0_0800;
        const BOOTSTRAP: u64 = 0x100;
        let cpuid = cpuid::processor(id);
        let mut cpu = Cpu::new(cpuid.clone(), ram).map_err(|_| libc::ENOMEM)?;
        cpu.init();
        let is_first = id == 0;
        let mut pending = Pending::default();
        pending.apic_base = APIC_ON | if is_first { BOOTSTRAP } else { 0 };
        Ok(Self {
            cpu,
            cpuid,
            pending,
            mp_state: if is_first {
                KVM_MP_STATE_RUNNABLE
            } else {
                KVM_MP_STATE_UNINITIALIZED
            },
            debug: Debug::default(),
            native: Native::default(),
            has_run: false,
            is_logged: false,
            version: 0,
            edition: 0,
        })
    }

    /// Makes the processor anew, as another model.
    pub(crate) fn renew(&mut self, cpuid: Cpuid) -> Result<(), c_int> {
        self.cpu.flush_tlb();
        let saved = self.cpu.save();
        let ram = self.cpu.ram().clone();
        let mut cpu = Cpu::new(cpuid.clone(), ram).map_err(|_| libc::ENOMEM)?;
        cpu.restore(&saved).map_err(|_| libc::EINVAL)?;
        (self.cpu, self.cpuid) = (cpu, cpuid);
        Ok(())
    }

    /// Whether the machine has changed since it was last arranged.
    pub(crate) fn is_outdated(&self, version: u64) -> bool {
        self.version != version
    }

    /// Gives the processor the machine's present memory and rules.
    pub(crate) fn arrange(&mut self, machine: &mut State) -> Result<(), c_int> {
        let (ram, edition) = machine.slots.ram()?;
        if self.edition != edition {
            self.native.forget();
            self.cpu.set_ram(ram);
            self.edition = edition;
        }
        self.pending.msrs.rules = Arc::clone(&machine.msr_rules);
        self.is_logged = machine.slots.are_logged();
        self.version = machine.version();
        Ok(())
    }
}
