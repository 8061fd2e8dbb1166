//! Detects data races. One vCPU is preempted right before it accesses some memory. If a second vCPU
//! can access the same memory in the meantime, the two accesses are unordered.

use machine::engines::DbtEngine;
use machine::x86_dbt::Cpu;
use machine::x86_dbt::debug::{WatchKind, WatchedAddress, Watchpoint};

use super::{Detectors, FULL_STACK_WORDS};
use crate::access_pairs::{Access, VCPUS_MAX};
use crate::finding::{Certainty, Fault, Finding};
use crate::instructions::{MemoryInstructions, was_atomic};
use crate::registers::RSP;
use crate::stack::Stack;

/// Memory in which two accesses may conflict.
#[derive(Clone, Debug)]
pub(crate) struct RaceRegion {
    start: u64,
    length: u64,
    /// The region's value before the latest instruction that accessed it. `value` holds the value
    /// after that instruction.
    before: u64,
    value: u64,
    /// The vCPU that made the latest access, and that vCPU's instruction count at the access.
    latest: (usize, u64),
    /// The time of each vCPU's last read, if it has not written since.
    read: [Option<u64>; VCPUS_MAX],
    conflict: Option<ConcurrentAccess>,
    /// The vCPU and instruction count of the most recently recorded `ConcurrentAccess`.
    closest_preemption: Option<(u8, u64)>,
}

/// An access that one vCPU made while a second vCPU was preempted right before a conflicting
/// access.
#[derive(Clone, Debug)]
struct ConcurrentAccess {
    /// The preempted vCPU. `reads` and `writes` describe the access that it is about to make.
    preempted: usize,
    reads: bool,
    writes: bool,
    call_site: (usize, Stack),
    other_writes: bool,
    /// The memory's content before the concurrent access.
    initial: u64,
}

impl RaceRegion {
    pub(crate) fn new(start: u64, length: u64) -> Self {
        Self {
            start,
            length,
            before: 0,
            value: 0,
            latest: (0, 0),
            read: [None; VCPUS_MAX],
            conflict: None,
            closest_preemption: None,
        }
    }

    pub(super) fn watchpoint(&self) -> Watchpoint {
        Watchpoint {
            start: WatchedAddress::Linear(self.start),
            length: self.length,
            kind: WatchKind::ReadWrite,
        }
    }

    /// Updates `value` from guest memory.
    pub(super) fn sample_value(&mut self, cpu: &Cpu) {
        let mut bytes = [0; 8];
        let length = usize::try_from(self.length).map_or(8, |length| length.min(8));
        cpu.read_linear(self.start, &mut bytes[..length]);
        self.value = u64::from_le_bytes(bytes);
    }

    fn overlaps(&self, start: u64, length: u64) -> bool {
        self.start < start.saturating_add(length) && start < self.start + self.length
    }

    /// Returns the vCPU that is preempted right before an access to this memory, and whether that
    /// access reads and writes.
    fn find_preempted(
        &self,
        cpus: &[&Cpu],
        instructions: &MemoryInstructions,
    ) -> Option<(usize, bool, bool)> {
        cpus.iter().enumerate().find_map(|(at, cpu)| {
            let registers = cpu.registers();
            let operand = instructions.operand_at(registers.rip)?;
            let (start, length) = operand.address_range(&registers)?;
            let overlaps = self.overlaps(start, length);
            overlaps.then_some((at, operand.reads, operand.writes))
        })
    }

    /// Decides whether to report a race, once the preempted vCPU has made its access. `read` is
    /// that vCPU's instruction count at its previous read of the region.
    fn classify_race(&self, conflict: &ConcurrentAccess, read: Option<u64>) -> Option<Fault> {
        let [initial, intermediate, now] = [conflict.initial, self.before, self.value];
        let was_read = conflict.reads
            || read.is_some_and(|read| read + READ_MODIFY_WRITE_WINDOW > self.latest.1);
        let is_lost = conflict.other_writes && conflict.writes && was_read;
        // Report the race only if it changes the value in memory.
        let is_changed = match (conflict.other_writes, conflict.writes) {
            (true, true) if !is_lost => initial != intermediate && intermediate != now,
            (true, _) => initial != intermediate,
            (false, _) => intermediate != now,
        };
        is_changed.then_some(Fault::DataRace {
            start: self.start,
            length: self.length,
            writes: [conflict.writes, conflict.other_writes],
            values: [initial, intermediate, now],
            is_lost,
        })
    }
}

impl Detectors {
    /// Records the memory access that the module instruction at `rip` is about to make.
    pub(super) fn record_access(&mut self, engine: &mut DbtEngine, vcpu: usize, rip: u64) {
        let (Some(accesses), Some(operand)) =
            (&mut self.accesses, self.instructions.operand_at(rip))
        else {
            return;
        };
        let mut ticks = [0; VCPUS_MAX];
        let mut range = None;
        for (at, cpu) in engine.all_processors().enumerate().take(VCPUS_MAX) {
            ticks[at] = cpu.ticks();
            if at == vcpu {
                let registers = cpu.registers();
                range = operand.address_range(&registers);
                if self.access_to_trace == Some((vcpu, cpu.ticks())) {
                    // Frames are symbolized at their address minus 1, like return addresses, so add
                    // 1.
                    let stack = Stack::capture(cpu, rip + 1, registers.gpr[RSP], FULL_STACK_WORDS);
                    self.traced_stack = Some(stack.frames(cpu, &self.kernel.symbols));
                }
            }
        }
        accesses.extend(range.map(|(start, length)| Access {
            processor: vcpu,
            rip,
            start,
            length,
            writes: operand.writes,
            ticks,
        }));
    }

    /// Returns the preemption point that brings the two accesses closest together.
    pub(crate) fn closest_preemption(&self) -> Option<(u8, u64)> {
        self.race_region.as_ref()?.closest_preemption
    }

    /// Checks the previous instruction's access for a data race, if it touched the memory under
    /// test.
    pub(super) fn handle_race_access(
        &mut self,
        engine: &mut DbtEngine,
        vcpu: usize,
        (start, length): (u64, u64),
        write: bool,
    ) -> Option<Finding> {
        let race_region = self.race_region.as_mut()?;
        if !race_region.overlaps(start, length) {
            return None;
        }
        let symbols = &self.kernel.symbols;
        let cpus: Vec<&Cpu> = engine.all_processors().map(|cpu| &*cpu).collect();
        let cpu = *cpus.get(vcpu)?;
        // A read-modify-write instruction hits the watchpoint twice. Update `before` only on the
        // first hit.
        let latest = (vcpu, cpu.ticks());
        if race_region.latest != latest {
            (race_region.before, race_region.latest) = (race_region.value, latest);
        }
        race_region.sample_value(cpu);
        let registers = cpu.registers();
        let stack = || Stack::capture(cpu, registers.rip, registers.gpr[RSP], FULL_STACK_WORDS);
        let read = race_region.read.get(vcpu).copied().flatten();
        if let Some(last) = race_region.read.get_mut(vcpu) {
            *last = (!write).then_some(latest.1);
        }
        // The preempted vCPU has now made its access, so both sides of the race are known.
        if let Some(conflict) = race_region
            .conflict
            .take_if(|conflict| conflict.preempted == vcpu)
        {
            return Some(Finding {
                fault: race_region.classify_race(&conflict, read)?,
                certainty: Certainty::Likely,
                processor: vcpu,
                stack: stack().frames(cpu, symbols),
                origin: Some((
                    conflict.call_site.0,
                    conflict.call_site.1.frames(cpu, symbols),
                )),
            });
        }
        // Record the first concurrent access, but let a write replace a read.
        let should_record = race_region
            .conflict
            .as_ref()
            .is_none_or(|conflict| write && !conflict.other_writes);
        let (preempted, reads, writes) = race_region.find_preempted(&cpus, &self.instructions)?;
        let conflicts = preempted != vcpu && (write || writes);
        if should_record && conflicts && !was_atomic(cpu, symbols, registers.rip) {
            race_region.closest_preemption =
                Some((u8::try_from(vcpu).unwrap_or(u8::MAX), latest.1));
            race_region.conflict = Some(ConcurrentAccess {
                preempted,
                reads,
                writes,
                call_site: (vcpu, stack()),
                other_writes: write,
                initial: race_region.before,
            });
        }
        None
    }
}

/// Maximum number of instructions between reading a value and writing a result derived from it.
const READ_MODIFY_WRITE_WINDOW: u64 = 5_000;
