//! Detects deadlocks, in which vCPUs spin in loops that no other vCPU can end. Typical causes are a
//! lock taken twice, or two locks taken in opposite order.
//!
//! The holder of a spin lock neither sleeps nor returns to user mode. A vCPU that spins in atomic
//! context can therefore be released only by a vCPU that is running kernel code. If every other
//! vCPU is in user mode, asleep or also spinning, the wait never ends.

use machine::engines::DbtEngine;
use machine::x86_dbt::debug::StopReason;
use machine::x86_dbt::{Cpu, Registers};
use machine::{Machine, Progress};

use super::loops::SpinLoop;
use super::{Detectors, FULL_STACK_WORDS, RunOutcome};
use crate::finding::{Certainty, Fault, Finding};
use crate::kernel::Kernel;
use crate::registers::RSP;
use crate::stack::Stack;

/// The state of a vCPU that is executing kernel code.
#[derive(Clone, Copy, Debug)]
pub(super) struct KernelModeSample {
    rip: u64,
    rsp: u64,
    /// Whether the vCPU cannot be preempted: interrupts or preemption are disabled.
    is_atomic_context: bool,
}

impl KernelModeSample {
    /// Samples the state of a vCPU. Returns `None` if it is in user mode, halted, or not started
    /// yet.
    fn from_cpu(kernel: &Kernel, cpu: &Cpu) -> Option<Self> {
        let state = cpu.state();
        if state.cpl != 0 || state.halted || cpu.ticks() == 0 {
            return None;
        }
        let is_preemption_disabled = || {
            let mut count = [0; 4];
            let address = state.segments[GS].base.wrapping_add(kernel.preempt_count?);
            let read = cpu.read_linear(address, &mut count);
            (read == count.len()).then(|| u32::from_le_bytes(count) & PREEMPT_COUNT_MASK != 0)
        };
        Some(Self {
            rip: state.registers.rip,
            rsp: state.registers.gpr[RSP],
            is_atomic_context: state.registers.rflags & RFLAGS_IF == 0
                || is_preemption_disabled() == Some(true),
        })
    }

    /// Returns whether the vCPU may have been in the same loop since `before`.
    fn may_be_spinning(&self, before: &Self) -> bool {
        self.is_atomic_context
            && self.rsp == before.rsp
            && self.rip.abs_diff(before.rip) < LOOP_BYTES_MAX
    }
}

impl Detectors {
    /// Checks for a deadlock at the end of a run. Returns `Err` if a different fault is found
    /// during the check. The check is usually cheap, because it ends at once if all vCPUs have made
    /// progress since the previous run.
    pub(super) fn detect_lockup(
        &mut self,
        machine: &mut Machine,
    ) -> Result<Option<Finding>, Box<Finding>> {
        let now = self.sample_all(machine.parts_mut().0);
        let before = std::mem::replace(&mut self.last_samples, now);
        let pairs = self.last_samples.iter().zip(&before).enumerate();
        let waiting = pairs.filter_map(|(vcpu, (now, before))| {
            let may_be_spinning = now.as_ref()?.may_be_spinning(before.as_ref()?);
            may_be_spinning.then_some(vcpu)
        });
        let waiting: Vec<_> = waiting.collect();
        if waiting.is_empty() || !self.is_deadlocked(machine, &waiting)? {
            return Ok(None);
        }
        // Run for longer and check again, because the vCPU may only be waiting for a device.
        self.run_further(machine, DEVICE_WAIT_INSTRUCTIONS)?;
        let is_deadlocked = self.is_deadlocked(machine, &waiting)?;
        Ok(is_deadlocked.then(|| self.report_lockup(machine, &waiting)))
    }

    fn sample_all(&self, engine: &mut DbtEngine) -> Vec<Option<KernelModeSample>> {
        let processors = engine.all_processors();
        processors
            .map(|cpu| KernelModeSample::from_cpu(&self.kernel, cpu))
            .collect()
    }

    fn run_further(
        &mut self,
        machine: &mut Machine,
        instructions: u64,
    ) -> Result<(), Box<Finding>> {
        let mut handle_stop = |engine: &mut _, reason| self.handle_stop(engine, reason);
        match super::run(machine, instructions, false, &mut handle_stop) {
            RunOutcome::Found(found) => Err(found),
            RunOutcome::Ended(_) | RunOutcome::Paused => Ok(()),
        }
    }

    /// Returns whether all vCPUs in `waiting` spin without side effects, while no other vCPU runs
    /// kernel code that could release them.
    fn is_deadlocked(
        &mut self,
        machine: &mut Machine,
        waiting: &[usize],
    ) -> Result<bool, Box<Finding>> {
        let processors = machine.parts_mut().0.all_processors().enumerate();
        let loops = processors.filter(|(vcpu, _)| waiting.contains(vcpu));
        let mut loops: Vec<_> = loops
            .map(|(vcpu, cpu)| (vcpu, SpinLoop::start_tracing(cpu)))
            .collect();
        let is_deadlocked = self.trace_spin_loops(machine, &mut loops);
        // Remove the temporary breakpoints before any early return.
        for (vcpu, spin_loop) in loops {
            if let Some(cpu) = machine.parts_mut().0.all_processors().nth(vcpu) {
                spin_loop.remove_breakpoints(cpu);
            }
        }
        // Unless tracing has found another fault, run to the end of the current scheduling round.
        let is_deadlocked = is_deadlocked?;
        self.run_further(machine, 1)?;
        Ok(is_deadlocked)
    }

    /// Single-steps each waiting vCPU through its loop. Returns whether the vCPUs are deadlocked,
    /// as defined by [`is_deadlocked`](Self::is_deadlocked).
    fn trace_spin_loops(
        &mut self,
        machine: &mut Machine,
        loops: &mut [(usize, SpinLoop)],
    ) -> Result<bool, Box<Finding>> {
        let end = machine
            .engine()
            .ticks()
            .saturating_add(TRACE_INSTRUCTIONS_MAX);
        let mut quiet = 0;
        while quiet < SPIN_ITERATIONS_MIN
            || loops
                .iter()
                .any(|(_, spin_loop)| spin_loop.iterations < SPIN_ITERATIONS_MIN)
        {
            let left = end.saturating_sub(machine.engine().ticks());
            let Progress::Stopped(reason) = machine.advance(left) else {
                return Ok(false);
            };
            let engine = machine.parts_mut().0;
            let vcpu = engine.stopped_processor();
            let spin_loop = loops.iter_mut().find(|(other, _)| *other == vcpu);
            let spin_loop = spin_loop.map(|(_, spin_loop)| spin_loop);
            let is_own = |at| {
                spin_loop
                    .as_ref()
                    .is_some_and(|spin_loop| spin_loop.has_breakpoint(at))
            };
            let address = match reason {
                StopReason::Address(at) => Some(at),
                _ => None,
            };
            if !address.is_some_and(is_own)
                && let Some(found) = self.handle_stop(engine, reason)
            {
                return Err(Box::new(found));
            }
            let cpu = engine.all_processors().nth(vcpu);
            let (Some(spin_loop), Some(cpu), Some(_)) = (spin_loop, cpu, address) else {
                continue;
            };
            let iterations = spin_loop.iterations;
            if !spin_loop.step(cpu) {
                return Ok(false);
            }
            if spin_loop.iterations > iterations {
                let all = self.sample_all(engine).into_iter().enumerate();
                let is_waiting = |vcpu| loops.iter().any(|(other, _)| *other == vcpu);
                let mut others = all.filter(|(vcpu, _)| !is_waiting(*vcpu));
                quiet += u32::from(others.all(|(_, other)| other.is_none()));
            }
        }
        Ok(true)
    }

    fn report_lockup(&self, machine: &mut Machine, waiting: &[usize]) -> Finding {
        let processors = machine.parts_mut().0.all_processors().enumerate();
        let waiting = processors.filter(|(vcpu, _)| waiting.contains(vcpu));
        let mut stacks = waiting.map(|(vcpu, cpu)| {
            let Registers { rip, gpr, .. } = cpu.registers();
            let stack = Stack::capture(cpu, rip, gpr[RSP], FULL_STACK_WORDS);
            (vcpu, stack.frames(cpu, &self.kernel.symbols))
        });
        let (processor, stack) = stacks.next().unwrap_or_default();
        let origin = stacks.next();
        Finding {
            fault: Fault::Lockup {
                processors: 1 + usize::from(origin.is_some()) + stacks.count(),
            },
            certainty: Certainty::Certain,
            processor,
            stack,
            origin,
        }
    }
}

/// Number of the segment register for per-CPU data.
const GS: usize = 5;
/// Interrupt flag in RFLAGS.
const RFLAGS_IF: u64 = 1 << 9;
/// The nesting counters in `preempt_count`, without the need-resched flag.
const PREEMPT_COUNT_MASK: u32 = 0xff_ffff;
/// Maximum length of a loop in bytes.
const LOOP_BYTES_MAX: u64 = 64;
/// Number of iterations that must be observed for each loop, with no other vCPU in kernel code.
const SPIN_ITERATIONS_MIN: u32 = 4;
/// Instruction budget for single-stepping suspected spin loops.
const TRACE_INSTRUCTIONS_MAX: u64 = 300_000;
/// Instructions to wait for a device before a deadlock is confirmed.
const DEVICE_WAIT_INSTRUCTIONS: u64 = 100_000;
