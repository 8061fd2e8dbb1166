//! Recognizes spin loops by single-stepping a vCPU.

use machine::x86_dbt::{Cpu, Registers};

use crate::instructions::next_instruction_addresses;

/// A suspected spin loop: it writes no memory, and each iteration ends with the same registers.
#[derive(Debug)]
pub(super) struct SpinLoop {
    /// The vCPU's registers at one instruction of the loop.
    start: Registers,
    /// Number of instructions since the registers were recorded.
    steps: u32,
    /// Number of completed iterations.
    pub(super) iterations: u32,
    breakpoints: Vec<u64>,
}

impl SpinLoop {
    /// Starts to trace the loop that `cpu` may be in. From now on, `cpu` stops at each instruction
    /// of the loop.
    pub(super) fn start_tracing(cpu: &mut Cpu) -> Self {
        let start = cpu.registers();
        let mut new = Self {
            start,
            steps: 0,
            iterations: 0,
            breakpoints: Vec::new(),
        };
        new.break_at_successors(cpu, start.rip);
        new
    }

    /// Checks the next instruction. Returns `false` if the vCPU is not in a spin loop.
    pub(super) fn step(&mut self, cpu: &mut Cpu) -> bool {
        let now = cpu.registers();
        self.steps += 1;
        if now.rip == self.start.rip {
            self.steps = 0;
            self.iterations += 1;
            return now == self.start;
        }
        self.steps < LOOP_INSTRUCTIONS_MAX && self.break_at_successors(cpu, now.rip)
    }

    /// Returns whether the breakpoint at `address` was set only for this loop.
    pub(super) fn has_breakpoint(&self, address: u64) -> bool {
        self.breakpoints.contains(&address)
    }

    fn break_at_successors(&mut self, cpu: &mut Cpu, address: u64) -> bool {
        let Some(next) = next_instruction_addresses(cpu, address) else {
            return false;
        };
        let new = next
            .into_iter()
            .filter(|&at| cpu.debug_mut().add_breakpoint(at));
        self.breakpoints.extend(new);
        true
    }

    /// Removes this loop's breakpoints from the vCPU.
    pub(super) fn remove_breakpoints(self, cpu: &mut Cpu) {
        for stop in self.breakpoints {
            cpu.debug_mut().remove_breakpoint(stop);
        }
    }
}

/// Maximum number of steps in one iteration of a spin loop. A return from an interrupt into the
/// loop also counts as a step.
const LOOP_INSTRUCTIONS_MAX: u32 = 32;
