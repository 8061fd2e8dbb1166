//! A copy of the processor's state.

use crate::host::FxState;

use crate::cpu::state::Registers;
use crate::exec::Cpu;
use crate::exec::vcpu::fields::SystemRegisters;

/// `SavedCpu` is not used because it would also replace the TLB, which usually stays valid.
pub(super) struct Processor {
    pub(super) registers: Registers,
    cpl: u8,
    task_priority: u8,
    system: SystemRegisters,
    fx: FxState,
    events: u32,
    pub(super) ticks: u64,
    partial_reps: u64,
    remaining_in_block: Option<usize>,
}

impl Processor {
    pub(super) fn save(cpu: &Cpu) -> Self {
        Self {
            registers: cpu.registers(),
            cpl: cpu.cpl,
            task_priority: cpu.observers.hooks.task_priority,
            system: cpu.system.clone(),
            fx: cpu.fx.clone(),
            events: cpu.events,
            ticks: cpu.ticks,
            partial_reps: cpu.run.partial_reps,
            remaining_in_block: cpu.remaining_in_block(),
        }
    }

    /// Takes over the current time from `cpu`, so that restoring does not turn it back.
    pub(super) fn keep_time(&mut self, cpu: &Cpu) {
        (self.ticks, self.partial_reps) = (cpu.ticks, cpu.run.partial_reps);
        self.system.msr.tsc_offset = cpu.system.msr.tsc_offset;
    }

    pub(super) fn restore(&self, cpu: &mut Cpu) {
        let paging = cpu.paging_registers();
        cpu.system.clone_from(&self.system);
        cpu.cpl = self.cpl;
        cpu.observers.hooks.task_priority = self.task_priority;
        if cpu.paging_registers() != paging {
            cpu.paging_changed();
        }
        cpu.set_registers(&self.registers);
        cpu.fx.clone_from(&self.fx);
        cpu.events = self.events;
        (cpu.ticks, cpu.run.partial_reps) = (self.ticks, self.partial_reps);
        cpu.set_remaining_in_block(self.remaining_in_block);
    }
}
