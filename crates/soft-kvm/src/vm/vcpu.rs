//! A processor, with all that belongs to it alone.

use std::ffi::c_int;
use std::sync::Arc;

use kvm_bindings::KVM_MP_STATE_RUNNABLE;
use x86_dbt::{Cpu, Cpuid, Ram, VectorState};

use crate::vm::State;
use crate::vm::context::Pending;
use crate::vm::cpuid;
use crate::vm::debug::Debug;
use crate::vm::native::Native;

#[derive(Debug)]
pub(crate) struct Guest {
    pub(crate) cpu: Cpu,
    pub(crate) cpuid: Cpuid,
    pub(crate) pending: Pending,
    /// `KVM_MP_STATE_*`, but never `HALTED`: `cpu` alone knows that.
    pub(crate) mp_state: u32,
    /// The vector for `KVM_MP_STATE_SIPI_RECEIVED`.
    pub(crate) sipi_vector: u8,
    /// `KVM_SET_SIGNAL_MASK`.
    pub(crate) signal_mask: Option<u64>,
    /// The host memory of some slot was unmapped or protected when the vCPU was last arranged.
    pub(crate) has_protected_memory: bool,
    pub(crate) debug: Debug,
    pub(crate) native: Native,
    /// Its model cannot be changed any more.
    pub(crate) has_run: bool,
    /// Some slot logged dirty pages when it was last arranged.
    pub(crate) is_logged: bool,
    /// The [version](State::version) of the machine that it was last arranged for.
    version: u64,
    /// Which of the [memories](crate::vm::slots::Slots::ram) the processor has.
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
        let cpu = Cpu::new(cpuid.clone(), ram).map_err(|_| libc::ENOMEM)?;
        let is_first = id == 0;
        let mut pending = Pending::default();
        pending.apic_base = APIC_ON | if is_first { BOOTSTRAP } else { 0 };
        pending.apic_base_reserved = cpuid::reserved_in_apic_base(&cpuid);
        let mut guest = Self {
            cpu,
            cpuid,
            pending,
            mp_state: KVM_MP_STATE_RUNNABLE,
            sipi_vector: 0,
            signal_mask: None,
            has_protected_memory: false,
            debug: Debug::default(),
            native: Native::default(),
            has_run: false,
            is_logged: false,
            version: 0,
            edition: 0,
        };
        guest.init();
        // KVM starts the FPU as after FNINIT.
        let mut fx = [0; 512];
        kvm_state::vectors::decode(&[0; 4096], &mut fx, &mut VectorState::default());
        guest.cpu.set_fx(&fx);
        Ok(guest)
    }

    /// INIT, which also drops events that wait for injection.
    pub(crate) fn init(&mut self) {
        self.cpu.init();
        let pending = &mut self.pending;
        (pending.interrupt, pending.exception) = (None, None);
        (pending.nmis, pending.is_nmi_injected) = (0, false);
    }

    /// Changes system or debug registers, and nothing else: a VMM sets the parts of the state in
    /// any order.
    pub(crate) fn change_state(&mut self, change: impl FnOnce(&mut x86_dbt::State)) {
        let (mut state, interruptibility) = (self.cpu.state(), self.cpu.interruptibility());
        change(&mut state);
        self.cpu.set_state(&state);
        // RIP may be one of a mode that the VMM sets later.
        self.cpu.set_registers(&state.registers);
        self.cpu.set_interruptibility(interruptibility);
    }

    /// Makes the processor anew, as another model.
    pub(crate) fn renew(&mut self, cpuid: Cpuid) -> Result<(), c_int> {
        self.cpu.flush_tlb();
        let mut saved = self.cpu.save();
        let ram = self.cpu.ram().clone();
        let mut cpu = Cpu::new(cpuid.clone(), ram).map_err(|_| libc::ENOMEM)?;
        // The new model may lack features that the state uses.
        cpu.set_state(&saved.state);
        saved.state = cpu.state();
        saved.vectors.take_if(|_| cpu.vector_state().is_none());
        cpu.restore(&saved).map_err(|_| libc::EINVAL)?;
        cpu.set_registers(&self.cpu.registers());
        cpu.set_interruptibility(self.cpu.interruptibility());
        self.debug.arm(&mut cpu);
        self.pending.apic_base_reserved = cpuid::reserved_in_apic_base(&cpuid);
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
        self.has_protected_memory = machine.slots.has_protected_memory();
        self.version = machine.version();
        Ok(())
    }
}
