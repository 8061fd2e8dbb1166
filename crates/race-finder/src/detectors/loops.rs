//! A waiting loop of a vCPU, followed instruction by instruction.

use machine::x86_dbt::{Cpu, Registers};

use crate::instructions::successors;

/// A loop in which a vCPU changes neither memory nor, after an iteration, its own registers: only
/// others can end it.
#[derive(Debug)]
pub(super) struct Loop {
    /// The vCPU's registers at one instruction of the loop.
    start: Registers,
    /// Number of instructions since the registers were recorded.
    steps: u32,
    /// Number of completed iterations.
    pub(super) rounds: u32,
    stops: Vec<u64>,
}

impl Loop {
    /// Starts to follow the loop that `cpu` may be in; it stops at each instruction of it from now
    /// on.
    pub(super) fn follow(cpu: &mut Cpu) -> Self {
        let start = cpu.registers();
        let mut new = Self {
            start,
            steps: 0,
            rounds: 0,
            stops: Vec::new(),
        };
        new.stop_after(cpu, start.rip);
        new
    }

    /// Handles the next instruction; returns `false` if this is not such a loop.
    pub(super) fn step(&mut self, cpu: &mut Cpu) -> bool {
        let now = cpu.registers();
        self.steps += 1;
        if now.rip == self.start.rip {
            self.steps = 0;
            self.rounds += 1;
            return now == self.start;
        }
        self.steps < LOOP_INSTRUCTIONS_MAX && self.stop_after(cpu, now.rip)
    }

    /// Returns whether the breakpoint at `address` was set only for this loop.
    pub(super) fn has_stop(&self, address: u64) -> bool {
        self.stops.contains(&address)
    }

    fn stop_after(&mut self, cpu: &mut Cpu, address: u64) -> bool {
        let Some(next) = successors(cpu, address) else {
            return false;
        };
        let new = next
            .into_iter()
            .filter(|&at| cpu.debug_mut().add_breakpoint(at));
        self.stops.extend(new);
        true
    }

    /// Removes this loop's breakpoints from the vCPU.
    pub(super) fn leave(self, cpu: &mut Cpu) {
        for stop in self.stops {
            cpu.debug_mut().remove_breakpoint(stop);
        }
    }
}

/// Maximum number of instructions in a waiting loop, including an interrupt's return to it.
const LOOP_INSTRUCTIONS_MAX: u32 = 32;
