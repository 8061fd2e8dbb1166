//! Detects two unordered accesses to the same memory: one vCPU is held back right before its
//! access, and another one makes its access nevertheless.

use machine::DbtEngine;
use machine::x86_dbt::Cpu;
use machine::x86_dbt::debug::{WatchKind, WatchedAddress, Watchpoint};

use super::{DEEP, Detectors};
use crate::access_pairs::{Access, PROCESSORS};
use crate::finding::{Certainty, Fault, Finding};
use crate::instructions::{Instructions, was_atomic};
use crate::registers::RSP;
use crate::stack::Stack;

/// Memory in which two accesses may conflict.
#[derive(Clone, Debug)]
pub(crate) struct RaceRegion {
    start: u64,
    length: u64,
    /// The region's content before and after the latest instruction that has accessed it.
    before: u64,
    value: u64,
    /// The vCPU that executed the latest access, and its instruction count then.
    latest: (usize, u64),
    /// The time of each vCPU's last read, if it has not written since.
    read: [Option<u64>; PROCESSORS],
    met: Option<ConcurrentAccess>,
    /// The vCPU that made the latest access while another was held back, and its instruction count
    /// then.
    closest_preemption: Option<(u8, u64)>,
}

/// An access while another vCPU was held back.
#[derive(Clone, Debug)]
struct ConcurrentAccess {
    /// The vCPU that is held back, and whether its next instruction reads and writes.
    held: usize,
    reads: bool,
    writes: bool,
    by: (usize, Stack),
    by_writes: bool,
    /// The memory's content before the concurrent access.
    found: u64,
}

impl RaceRegion {
    pub(crate) fn new(start: u64, length: u64) -> Self {
        Self {
            start,
            length,
            before: 0,
            value: 0,
            latest: (0, 0),
            read: [None; PROCESSORS],
            met: None,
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

    /// Reads the current content.
    pub(super) fn sample_value(&mut self, cpu: &Cpu) {
        let mut bytes = [0; 8];
        let length = usize::try_from(self.length).map_or(8, |length| length.min(8));
        cpu.read_linear(self.start, &mut bytes[..length]);
        self.value = u64::from_le_bytes(bytes);
    }

    fn overlaps(&self, start: u64, length: u64) -> bool {
        self.start < start.saturating_add(length) && start < self.start + self.length
    }

    /// Returns the vCPU that is held back right before an access to this memory, and whether that
    /// access reads and writes.
    fn held(&self, cpus: &[&Cpu], instructions: &Instructions) -> Option<(usize, bool, bool)> {
        cpus.iter().enumerate().find_map(|(at, cpu)| {
            let registers = cpu.registers();
            let operand = instructions.at(registers.rip)?;
            let (start, length) = operand.place(&registers)?;
            let is_here = self.overlaps(start, length);
            is_here.then_some((at, operand.reads, operand.writes))
        })
    }

    /// Decides whether there is a fault, after the vCPU that was held back has made its access.
    /// `read` is the time of its previous read.
    fn classify_race(&self, met: &ConcurrentAccess, read: Option<u64>) -> Option<Fault> {
        let [found, left, now] = [met.found, self.before, self.value];
        let was_read = met.reads || read.is_some_and(|read| read + NEAR > self.latest.1);
        let is_lost = met.by_writes && met.writes && was_read;
        let is_changed = match (met.by_writes, met.writes) {
            (true, true) if !is_lost => found != left && left != now,
            (true, _) => found != left,
            (false, _) => left != now,
        };
        is_changed.then_some(Fault::DataRace {
            start: self.start,
            length: self.length,
            writes: [met.writes, met.by_writes],
            values: [found, left, now],
            is_lost,
        })
    }
}

impl Detectors {
    /// Records the access of an instruction in a watched module that is about to be executed.
    pub(super) fn record_access(&mut self, engine: &mut DbtEngine, number: usize, rip: u64) {
        let (Some(accesses), Some(operand)) = (&mut self.accesses, self.instructions.at(rip))
        else {
            return;
        };
        let mut ticks = [0; PROCESSORS];
        let mut place = None;
        for (at, cpu) in engine.all_processors().enumerate().take(PROCESSORS) {
            ticks[at] = cpu.ticks();
            if at == number {
                let registers = cpu.registers();
                place = operand.place(&registers);
                if self.wanted == Some((number, cpu.ticks())) {
                    // Like a return address, a frame lies after the start of its instruction.
                    let stack = Stack::take(cpu, rip + 1, registers.gpr[RSP], DEEP);
                    self.traced = Some(stack.frames(cpu, &self.kernel.symbols));
                }
            }
        }
        accesses.extend(place.map(|(start, length)| Access {
            processor: number,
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

    /// Handles an access to watched memory by the previous instruction: detects a data race, if
    /// this is the memory being tested.
    pub(super) fn handle_race_access(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        (start, length): (u64, u64),
        write: bool,
    ) -> Option<Finding> {
        let race_region = self.race_region.as_mut()?;
        if !race_region.overlaps(start, length) {
            return None;
        }
        let symbols = &self.kernel.symbols;
        let cpus: Vec<&Cpu> = engine.all_processors().map(|cpu| &*cpu).collect();
        let cpu = *cpus.get(number)?;
        // One instruction may read and write.
        let latest = (number, cpu.ticks());
        if race_region.latest != latest {
            (race_region.before, race_region.latest) = (race_region.value, latest);
        }
        race_region.sample_value(cpu);
        let registers = cpu.registers();
        let stack = || Stack::take(cpu, registers.rip, registers.gpr[RSP], DEEP);
        let read = race_region.read.get(number).copied().flatten();
        if let Some(last) = race_region.read.get_mut(number) {
            *last = (!write).then_some(latest.1);
        }
        if let Some(met) = race_region.met.take_if(|met| met.held == number) {
            return Some(Finding {
                fault: race_region.classify_race(&met, read)?,
                certainty: Certainty::Likely,
                processor: number,
                stack: stack().frames(cpu, symbols),
                origin: Some((met.by.0, met.by.1.frames(cpu, symbols))),
            });
        }
        let is_more = race_region
            .met
            .as_ref()
            .is_none_or(|met| write && !met.by_writes);
        let (held, reads, writes) = race_region.held(&cpus, &self.instructions)?;
        let conflicts = held != number && (write || writes);
        if is_more && conflicts && !was_atomic(cpu, symbols, registers.rip) {
            race_region.closest_preemption =
                Some((u8::try_from(number).unwrap_or(u8::MAX), latest.1));
            race_region.met = Some(ConcurrentAccess {
                held,
                reads,
                writes,
                by: (number, stack()),
                by_writes: write,
                found: race_region.before,
            });
        }
        None
    }
}

/// Maximum number of instructions between reading a value and writing a result derived from it.
const NEAR: u64 = 5_000;
