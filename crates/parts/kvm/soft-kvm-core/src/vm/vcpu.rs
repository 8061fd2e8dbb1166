//! The state of one vCPU, protected by the lock in its `VcpuHandle`.

use std::ffi::c_int;
use std::sync::Arc;

use kvm_bindings::KVM_MP_STATE_RUNNABLE;
use x86_dbt::{Cpu, Cpuid, Ram, VectorState};

use crate::vm::VmState;
use crate::vm::context::VcpuContext;
use crate::vm::cpuid;
use crate::vm::debug::GuestDebug;
use crate::vm::native::NativeExecution;
use crate::vm::tsc::TscRate;

#[derive(Debug)]
pub(crate) struct Vcpu {
    pub(crate) cpu: Cpu,
    pub(crate) cpuid: Cpuid,
    pub(crate) context: VcpuContext,
    /// `KVM_MP_STATE_*`, except `HALTED`, which `cpu` tracks.
    pub(crate) mp_state: u32,
    /// The vector for `KVM_MP_STATE_SIPI_RECEIVED`.
    pub(crate) sipi_vector: u8,
    /// The signal mask from `KVM_SET_SIGNAL_MASK`.
    pub(crate) signal_mask: Option<u64>,
    /// Whether part of a slot was unmapped or protected on the host at the last `sync_with_vm`.
    pub(crate) has_protected_memory: bool,
    pub(crate) debug: GuestDebug,
    pub(crate) native: NativeExecution,
    /// The vCPU has entered the guest, so its CPU model is fixed.
    pub(crate) has_run: bool,
    /// Whether some slot had dirty logging enabled at the last `sync_with_vm`.
    pub(crate) is_logged: bool,
    /// The [version](VmState::version) of the VM at the last `sync_with_vm`.
    version: u64,
    /// The generation of the [memory map](crate::vm::slots::Slots::ram) that `cpu` uses.
    ram_generation: u64,
}

// SAFETY: `Cpu` uses non-atomic reference counts for decoded code. All references are inside this
// struct, behind one lock, and no observer is installed.
unsafe impl Send for Vcpu {}

fn new_cpu(cpuid: &Cpuid, ram: Ram) -> Result<Cpu, c_int> {
    let mut cpu = Cpu::new(cpuid.clone(), ram).map_err(|_| libc::ENOMEM)?;
    cpu.jit_mut().set_store(crate::vm::translations::store());
    Ok(cpu)
}

impl Vcpu {
    pub(crate) fn new(id: u32, ram: Ram) -> Result<Self, c_int> {
        const APIC_ON: u64 = 0xfee0_0800;
        const BOOTSTRAP: u64 = 0x100;
        let cpuid = cpuid::default_model(id, TscRate::default());
        let cpu = new_cpu(&cpuid, ram)?;
        let is_first = id == 0;
        let mut context = VcpuContext::default();
        context.apic_base = APIC_ON | if is_first { BOOTSTRAP } else { 0 };
        context.apic_base_reserved = cpuid::reserved_in_apic_base(&cpuid);
        let mut vcpu = Self {
            cpu,
            cpuid,
            context,
            mp_state: KVM_MP_STATE_RUNNABLE,
            sipi_vector: 0,
            signal_mask: None,
            has_protected_memory: false,
            debug: GuestDebug::default(),
            native: NativeExecution::default(),
            has_run: false,
            is_logged: false,
            version: 0,
            ram_generation: 0,
        };
        vcpu.init();
        // KVM starts the FPU as after FNINIT.
        let mut fx = [0; 512];
        kvm_state::vectors::decode(&[0; 4096], &mut fx, &mut VectorState::default());
        vcpu.cpu.vmm_mut().set_fx(&fx);
        Ok(vcpu)
    }

    /// Handles INIT, which also drops events that wait for injection.
    pub(crate) fn init(&mut self) {
        self.cpu.vmm_mut().init();
        let context = &mut self.context;
        (context.interrupt, context.exception) = (None, None);
        (context.nmis, context.is_nmi_injected) = (0, false);
    }

    /// Changes system or debug registers without side effects on other state, because a VMM may set
    /// the parts of the state in any order.
    pub(crate) fn change_state(&mut self, change: impl FnOnce(&mut x86_dbt::State)) {
        let (mut state, interruptibility) = (self.cpu.state(), self.cpu.vmm().interruptibility());
        change(&mut state);
        self.cpu.set_state(&state);
        // Keep RIP unchanged: it may be valid only in a mode that the VMM sets later.
        self.cpu.set_registers(&state.registers);
        self.cpu.vmm_mut().set_interruptibility(interruptibility);
    }

    /// Recreates the emulated CPU with another model, and carries over its state.
    pub(crate) fn replace_model(&mut self, cpuid: Cpuid) -> Result<(), c_int> {
        self.cpu.mmu_mut().flush_tlb();
        let mut saved = self.cpu.save();
        let ram = self.cpu.ram().clone();
        let mut cpu = new_cpu(&cpuid, ram)?;
        // Pass the state through the new CPU, to drop features that the new model lacks.
        cpu.set_state(&saved.state);
        saved.state = cpu.state();
        saved.vectors.take_if(|_| cpu.vector_state().is_none());
        cpu.restore(&saved).map_err(|_| libc::EINVAL)?;
        cpu.set_registers(&self.cpu.registers());
        cpu.vmm_mut()
            .set_interruptibility(self.cpu.vmm().interruptibility());
        self.debug.arm(&mut cpu);
        self.context.apic_base_reserved = cpuid::reserved_in_apic_base(&cpuid);
        (self.cpu, self.cpuid) = (cpu, cpuid);
        Ok(())
    }

    /// Whether the VM has changed since the last `sync_with_vm`.
    pub(crate) fn is_outdated(&self, version: u64) -> bool {
        self.version != version
    }

    /// Loads the VM's current memory map and MSR rules into the vCPU.
    pub(crate) fn sync_with_vm(&mut self, vm: &mut VmState) -> Result<(), c_int> {
        let (ram, ram_generation) = vm.slots.ram()?;
        if self.ram_generation != ram_generation {
            self.native.reset();
            self.cpu.set_ram(ram);
            self.ram_generation = ram_generation;
        }
        self.context.msrs.rules = Arc::clone(&vm.msr_rules);
        self.is_logged = vm.slots.has_dirty_logging();
        self.has_protected_memory = vm.slots.has_protected_memory();
        self.version = vm.version();
        Ok(())
    }
}
