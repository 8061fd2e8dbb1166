//! Detects deadlocks: vCPUs that wait in a loop that no other can end, such as for a lock taken
//! twice, or two locks taken in opposite order.
//!
//! While it cannot be preempted, a vCPU only waits for others that are executing kernel code: the
//! holder of a spin lock neither sleeps nor returns to user mode. If all others are in user mode,
//! asleep or in such a loop too, the wait never ends.

use machine::x86_dbt::debug::StopReason;
use machine::x86_dbt::{Cpu, Registers};
use machine::{DbtEngine, Machine, Progress};

use super::loops::Loop;
use super::{DEEP, Detectors, Ran};
use crate::finding::{Certainty, Fault, Finding};
use crate::kernel::Kernel;
use crate::registers::RSP;
use crate::stack::Stack;

/// The state of a vCPU that is executing kernel code.
#[derive(Clone, Copy, Debug)]
pub(super) struct Busy {
    rip: u64,
    rsp: u64,
    /// Whether the vCPU cannot be preempted: interrupts or preemption are disabled.
    is_alone: bool,
}

impl Busy {
    /// Returns `None` if the vCPU is in user mode, asleep, or not started.
    fn sample(kernel: &Kernel, cpu: &Cpu) -> Option<Self> {
        let state = cpu.state();
        if state.cpl != 0 || state.halted || cpu.ticks() == 0 {
            return None;
        }
        let keeps_processor = || {
            let mut count = [0; 4];
            let place = state.segments[GS].base.wrapping_add(kernel.preempt_count?);
            let read = cpu.read_linear(place, &mut count);
            (read == count.len()).then(|| u32::from_le_bytes(count) & COUNTS != 0)
        };
        Some(Self {
            rip: state.registers.rip,
            rsp: state.registers.gpr[RSP],
            is_alone: state.registers.rflags & INTERRUPTS == 0 || keeps_processor() == Some(true),
        })
    }

    /// Returns whether the vCPU may have been in the same loop since `before`.
    fn may_wait(&self, before: &Self) -> bool {
        self.is_alone && self.rsp == before.rsp && self.rip.abs_diff(before.rip) < LOOP_BYTES_MAX
    }
}

impl Detectors {
    /// Checks for a deadlock at the end of a run. Returns `Err` if another fault was found during
    /// the check. Usually it is enough to see that all vCPUs have made progress since the previous
    /// run.
    pub(super) fn detect_lockup(
        &mut self,
        machine: &mut Machine,
    ) -> Result<Option<Finding>, Box<Finding>> {
        let now = self.sample_all(machine.parts_mut().0);
        let before = std::mem::replace(&mut self.busy, now);
        let pairs = self.busy.iter().zip(&before).enumerate();
        let waiting = pairs.filter_map(|(number, (now, before))| {
            let may_wait = now.as_ref()?.may_wait(before.as_ref()?);
            may_wait.then_some(number)
        });
        let waiting: Vec<_> = waiting.collect();
        if waiting.is_empty() || !self.is_endless(machine, &waiting)? {
            return Ok(None);
        }
        // The vCPU may be waiting for a device.
        self.resume(machine, LONG)?;
        let is_endless = self.is_endless(machine, &waiting)?;
        Ok(is_endless.then(|| self.report_lockup(machine, &waiting)))
    }

    fn sample_all(&self, engine: &mut DbtEngine) -> Vec<Option<Busy>> {
        let processors = engine.all_processors();
        processors
            .map(|cpu| Busy::sample(&self.kernel, cpu))
            .collect()
    }

    fn resume(&mut self, machine: &mut Machine, instructions: u64) -> Result<(), Box<Finding>> {
        let mut handle_stop = |engine: &mut _, reason| self.handle_stop(engine, reason);
        match super::run(machine, instructions, false, &mut handle_stop) {
            Ran::Found(found) => Err(found),
            Ran::Ended(_) | Ran::Paused => Ok(()),
        }
    }

    /// Returns whether each vCPU in `waiting` changes nothing, and no other is executing kernel
    /// code that could end the wait.
    fn is_endless(
        &mut self,
        machine: &mut Machine,
        waiting: &[usize],
    ) -> Result<bool, Box<Finding>> {
        let processors = machine.parts_mut().0.all_processors().enumerate();
        let loops = processors.filter(|(number, _)| waiting.contains(number));
        let mut loops: Vec<_> = loops
            .map(|(number, cpu)| (number, Loop::follow(cpu)))
            .collect();
        let is_endless = self.follow(machine, &mut loops);
        for (number, one) in loops {
            if let Some(cpu) = machine.parts_mut().0.all_processors().nth(number) {
                one.leave(cpu);
            }
        }
        // Finish the current scheduling round.
        let is_endless = is_endless?;
        self.resume(machine, 1)?;
        Ok(is_endless)
    }

    /// Like [`is_endless`](Self::is_endless), while each waiting vCPU stops at every instruction of
    /// its loop.
    fn follow(
        &mut self,
        machine: &mut Machine,
        loops: &mut [(usize, Loop)],
    ) -> Result<bool, Box<Finding>> {
        let end = machine.engine().ticks().saturating_add(SHORT);
        let mut quiet = 0;
        while quiet < ROUNDS || loops.iter().any(|(_, one)| one.rounds < ROUNDS) {
            let left = end.saturating_sub(machine.engine().ticks());
            let Progress::Stopped(reason) = machine.advance(left) else {
                return Ok(false);
            };
            let engine = machine.parts_mut().0;
            let number = engine.stopped_processor();
            let one = loops.iter_mut().find(|(other, _)| *other == number);
            let one = one.map(|(_, one)| one);
            let is_own = |at| one.as_ref().is_some_and(|one| one.has_stop(at));
            let address = match reason {
                StopReason::Address(at) => Some(at),
                _ => None,
            };
            if !address.is_some_and(is_own)
                && let Some(found) = self.handle_stop(engine, reason)
            {
                return Err(Box::new(found));
            }
            let cpu = engine.all_processors().nth(number);
            let (Some(one), Some(cpu), Some(_)) = (one, cpu, address) else {
                continue;
            };
            let rounds = one.rounds;
            if !one.step(cpu) {
                return Ok(false);
            }
            if one.rounds > rounds {
                let all = self.sample_all(engine).into_iter().enumerate();
                let is_waiting = |number| loops.iter().any(|(one, _)| *one == number);
                let mut others = all.filter(|(number, _)| !is_waiting(*number));
                quiet += u32::from(others.all(|(_, other)| other.is_none()));
            }
        }
        Ok(true)
    }

    fn report_lockup(&self, machine: &mut Machine, waiting: &[usize]) -> Finding {
        let processors = machine.parts_mut().0.all_processors().enumerate();
        let waiting = processors.filter(|(number, _)| waiting.contains(number));
        let mut stacks = waiting.map(|(number, cpu)| {
            let Registers { rip, gpr, .. } = cpu.registers();
            let stack = Stack::take(cpu, rip, gpr[RSP], DEEP);
            (number, stack.frames(cpu, &self.kernel.symbols))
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
const INTERRUPTS: u64 = 1 << 9;
/// Bits of the kernel's preemption count that prevent preemption: the highest bit has another
/// meaning.
const COUNTS: u32 = 0xff_ffff;
/// Maximum length of a loop in bytes.
const LOOP_BYTES_MAX: u64 = 64;
/// Number of iterations that must be observed for each loop, with no other vCPU in kernel code.
const ROUNDS: u32 = 4;
/// Maximum number of instructions for this check.
const SHORT: u64 = 300_000;
/// Instructions within which any device responds. Small, because time-sliced spinning is slow.
const LONG: u64 = 100_000;
