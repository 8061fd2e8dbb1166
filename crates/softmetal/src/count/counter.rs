//! Handles the guest's breakpoints, and accumulates counts for each section of the program.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use count_all::marker;
use machine::x86_dbt::{Cpu, InstructionCounts, Registers, StopReason, Vector};
use machine::{Board, DbtEngine, Stop};
use syscalls::Sysno;

use super::allocations::{Allocator, FUNCTIONS};
use super::criterion::{self, Benchmark};
use super::guest::Program;
use super::random::Random;
use super::results::{Counts, Section};
use super::warm_up::{self, FirstCalls, WarmUp};

/// When the program has ended, the guest's shell signals this process, which cannot exist.
pub(super) const END_PROCESS: u64 = 2_147_483_646;

/// Sums over all vCPUs since the VM was restored.
#[derive(Clone, Debug)]
struct Totals {
    instructions: InstructionCounts,
    page_faults: u64,
    /// Indexed by system call number; the last entry collects all others.
    system_calls: Box<[u64; CALLS]>,
    allocations: [u64; FUNCTIONS.len()],
}

#[derive(Debug)]
enum Phase {
    Preparing,
    Running {
        start: Totals,
        /// The totals at the latest process exit. The program itself exits last.
        exit: Option<Totals>,
    },
    Ended(Counts),
}

/// The counts of one program.
#[derive(Debug)]
pub(crate) struct Counter {
    program: Program,
    phase: Phase,
    /// Instructions and page faults are brought up to date on demand.
    totals: Totals,
    allocator: Allocator,
    random: Random,
    benchmark: Option<Benchmark<Totals>>,
    warm_up: Option<WarmUp<Totals>>,
    first_calls: FirstCalls,
    /// Sections that have begun, the latest last.
    open: Vec<(String, Totals)>,
    /// In the order in which they first ended.
    sections: Vec<Section>,
    /// The program is a test harness that has measured nothing.
    is_empty_harness: bool,
    /// The first wrong use of markers.
    marker_error: Option<String>,
}

impl Counter {
    /// Begins to watch the vCPUs of `engine` for `program`.
    pub(super) fn new(engine: &mut DbtEngine, program: Program) -> Self {
        for cpu in engine.all_processors() {
            cpu.set_counting(true);
            cpu.set_system_call_stops(true);
            cpu.set_marker_stops(Some(marker::LEAF));
        }
        Self {
            program,
            phase: Phase::Preparing,
            totals: Totals {
                instructions: InstructionCounts::default(),
                page_faults: 0,
                system_calls: Box::new([0; CALLS]),
                allocations: [0; FUNCTIONS.len()],
            },
            allocator: Allocator::default(),
            random: Random::default(),
            benchmark: None,
            warm_up: None,
            first_calls: Vec::new(),
            open: Vec::new(),
            sections: Vec::new(),
            is_empty_harness: false,
            marker_error: None,
        }
    }

    /// Runs the guest for `instructions`. Returns the reason if it has stopped.
    pub(crate) fn run(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        instructions: u64,
    ) -> Option<Stop> {
        engine.run_with_stops(board, instructions, &mut |engine, number, reason| {
            self.handle(engine, number, reason);
        })
    }

    /// Whether the program has ended, so that its output follows.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    /// The program's sections, or the whole program if it has none, and the benchmarks that need a
    /// warm count.
    pub(super) fn finish(mut self) -> Result<(Vec<Section>, FirstCalls)> {
        let name = self.program.name;
        let Phase::Ended(counts) = self.phase else {
            bail!("{name} was not seen to run to its end");
        };
        if let Some(marker_error) = self.marker_error {
            bail!("{name} {marker_error}");
        }
        if let Some((section, _)) = self.open.first() {
            bail!("{name} began the section {section:?} and never ended it");
        }
        for section in &mut self.sections {
            if section.name.is_empty() {
                section.name.clone_from(&name);
            } else if self.program.is_run_by_cargo {
                section.name = format!("{name}: {}", section.name);
            }
        }
        if self.sections.is_empty() && !self.program.is_criterion && !self.is_empty_harness {
            self.sections.push(Section { name, counts });
        }
        Ok((self.sections, self.first_calls))
    }

    fn handle(&mut self, engine: &mut DbtEngine, number: usize, reason: StopReason) {
        match reason {
            StopReason::Address(address) => {
                let cpu = vcpu(engine, number);
                match self.allocator.called(cpu, address) {
                    Some(function) => self.totals.allocations[function] += 1,
                    None => self.random.on_return(cpu),
                }
            }
            StopReason::SystemCall { vector: None } => self.system_call(engine, number),
            StopReason::SystemCall { .. } => self.totals.system_calls[CALLS - 1] += 1,
            StopReason::Marker { subleaf } => self.marker(engine, number, subleaf),
            StopReason::Clock => self.on_clock_read(engine, number),
            _ => {}
        }
    }

    fn now(&mut self, engine: &mut DbtEngine) -> Totals {
        let totals = &mut self.totals;
        (totals.instructions, totals.page_faults) = Default::default();
        for cpu in engine.all_processors() {
            totals.instructions += cpu.instruction_counts().unwrap_or_default();
            totals.page_faults += cpu.stats().exceptions[Vector::PageFault as usize];
        }
        totals.clone()
    }

    fn system_call(&mut self, engine: &mut DbtEngine, number: usize) {
        let cpu = vcpu(engine, number);
        let registers = cpu.registers();
        let gpr = &registers.gpr;
        let call = usize::try_from(gpr[RAX]).unwrap_or(CALLS);
        match (&self.phase, Sysno::new(call)) {
            (Phase::Preparing, Some(Sysno::execve)) if path(cpu, gpr[RDI]) == self.program.path => {
                let start = self.now(engine);
                self.phase = Phase::Running { start, exit: None };
            }
            (Phase::Preparing | Phase::Ended(_), _) => return,
            (Phase::Running { start, exit }, Some(Sysno::kill)) if gpr[RDI] == END_PROCESS => {
                self.phase = Phase::Ended(exit.as_ref().unwrap_or(start).since(start));
            }
            (_, Some(Sysno::exit | Sysno::exit_group)) => {
                let now = self.now(engine);
                if let Phase::Running { exit, .. } = &mut self.phase {
                    *exit = Some(now);
                }
            }
            (_, Some(Sysno::openat)) => self.allocator.on_open(path(cpu, gpr[RSI])),
            (_, Some(Sysno::mmap)) if gpr[RDX] & PROT_EXEC != 0 && gpr[R10] & MAP_FIXED != 0 => {
                add_stops(engine, &self.allocator.on_mmap(gpr[RDI], gpr[RSI], gpr[R9]));
            }
            (_, Some(Sysno::getrandom)) => add_stops(engine, &[self.random.calls(&registers)]),
            (_, Some(Sysno::write)) if self.reads_output(gpr[RDI]) => {
                let line = string(cpu, gpr[RSI], gpr[RDX].min(LINE_MAX));
                match self.program.warm_run {
                    Some(_) => self.on_warm_output(&line),
                    None => self.on_output(engine, &line),
                }
                for cpu in engine.all_processors() {
                    cpu.set_clock_stops(self.benchmark.is_some() || self.warm_up.is_some());
                }
            }
            _ => {}
        }
        self.totals.system_calls[call.min(CALLS - 1)] += 1;
    }

    fn reads_output(&self, descriptor: u64) -> bool {
        descriptor == 1 && (self.program.is_criterion || self.program.is_run_by_cargo)
            || descriptor == 2 && self.program.warm_run.is_some()
    }

    fn on_output(&mut self, engine: &mut DbtEngine, line: &str) {
        // `cargo bench` also starts the harness of a library's tests.
        self.is_empty_harness |=
            line.contains(" 0 passed; 0 failed;") && line.contains(" 0 measured;");
        if !self.program.is_criterion {
            return;
        }
        if let (None, Some(name)) = (&self.benchmark, criterion::announced(line)) {
            self.benchmark = Some(Benchmark::new(name, self.now(engine)));
        } else if let Some(benchmark) = self.benchmark.take_if(|_| criterion::is_end(line)) {
            if !benchmark.is_marked {
                let end = self.now(engine);
                let (from, to) = benchmark.measured(&end);
                self.add(&benchmark.name, to.since(from));
            }
            if self.program.needs_warm_run && self.first_calls.len() < SECTIONS_MAX {
                self.first_calls.push((benchmark.name, benchmark.call));
            }
        }
    }

    fn on_warm_output(&mut self, line: &str) {
        if let (Some(name), Some(calls)) = (warm_up::announced(line), &mut self.program.warm_run) {
            let first = calls.extract_if(.., |(known, _)| known == name).next();
            self.warm_up = first.map(|(name, call)| WarmUp::new(name, call));
        } else if let Some(benchmark) = self.warm_up.take_if(|_| warm_up::is_end(line)) {
            let name = warm_up::section_name(&benchmark.name);
            if let Some(counts) = benchmark.finish(|from, to| to.since(from)) {
                self.add(&name, counts);
            }
        }
    }

    fn on_clock_read(&mut self, engine: &mut DbtEngine, number: usize) {
        let now = self.now(engine);
        let cpu = vcpu(engine, number);
        let mut registers = cpu.registers();
        let gpr = &mut registers.gpr;
        let tsc = gpr[RDX] << 32 | gpr[RAX];
        if let Some(benchmark) = &mut self.benchmark {
            benchmark.on_clock_read(now);
            benchmark.call.on_clock_read(tsc);
        } else if let Some(benchmark) = &mut self.warm_up {
            let tsc = tsc.wrapping_add(benchmark.on_clock_read(now, gpr[RSP]));
            (gpr[RAX], gpr[RDX]) = (tsc & 0xffff_ffff, tsc >> 32);
            cpu.set_registers(&registers);
        }
    }

    fn marker(&mut self, engine: &mut DbtEngine, number: usize, request: u32) {
        let now = self.now(engine);
        let cpu = vcpu(engine, number);
        let mut registers: Registers = cpu.registers();
        let gpr = &mut registers.gpr;
        let name = || string(cpu, gpr[RSI], gpr[RDI].min(marker::NAME_MAX as u64));
        let count = match request {
            marker::PROBE => 0,
            marker::BEGIN => {
                match self.open.len() < SECTIONS_MAX {
                    true => self.open.push((name(), now)),
                    false => self
                        .record_marker_error(format!("has more than {SECTIONS_MAX} open sections")),
                }
                0
            }
            marker::END => self.end(&name(), &now),
            _ => return,
        };
        (gpr[RAX], gpr[RDX]) = (count & 0xffff_ffff, count >> 32);
        gpr[RBX] = marker::ANSWER.into();
        cpu.set_registers(&registers);
    }

    /// Ends a section; returns its instructions.
    fn end(&mut self, name: &str, now: &Totals) -> u64 {
        let Some(index) = self.open.iter().rposition(|(open, _)| open == name) else {
            self.record_marker_error(format!("ended the section {name:?}, which had not begun"));
            return 0;
        };
        let counts = now.since(&self.open.remove(index).1);
        let instructions = counts.instructions();
        match &mut self.benchmark {
            _ if self.program.warm_run.is_some() => {
                if let (Some(benchmark), "") = (&mut self.warm_up, name) {
                    benchmark.add_marked(counts);
                }
            }
            Some(benchmark) if name.is_empty() => {
                benchmark.is_marked = true;
                let name = benchmark.name.clone();
                self.add(&name, counts);
            }
            // A sample, which criterion reports itself.
            None if name.is_empty() && self.program.is_criterion => {}
            _ => self.add(name, counts),
        }
        instructions
    }

    fn add(&mut self, name: &str, counts: Counts) {
        let is_full = self.sections.len() == SECTIONS_MAX;
        let mut sections = self.sections.iter_mut().rev();
        match sections.find(|section| section.name == name) {
            Some(section) => section.counts.add(counts),
            None if is_full => {
                self.record_marker_error(format!("has more than {SECTIONS_MAX} sections"));
            }
            None => {
                let name = name.to_owned();
                self.sections.push(Section { name, counts });
            }
        }
    }

    fn record_marker_error(&mut self, marker_error: String) {
        self.marker_error.get_or_insert(marker_error);
    }
}

impl Totals {
    fn since(&self, start: &Self) -> Counts {
        let call = |number| Sysno::new(number).map_or("other", |call| call.name());
        let instructions = self.instructions - start.instructions;
        Counts {
            program: instructions.user,
            kernel: instructions.kernel,
            interrupts: instructions.interrupts,
            page_faults: self.page_faults - start.page_faults,
            system_calls: by_name(&*self.system_calls, &*start.system_calls, call),
            allocations: by_name(&self.allocations, &start.allocations, |at| FUNCTIONS[at]),
        }
    }
}

/// The differences that are not zero.
fn by_name(now: &[u64], start: &[u64], name: fn(usize) -> &'static str) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    if now == start {
        return counts;
    }
    for (number, (now, start)) in now.iter().zip(start).enumerate() {
        if now > start {
            *counts.entry(name(number).to_owned()).or_default() += now - start;
        }
    }
    counts
}

fn vcpu(engine: &mut DbtEngine, number: usize) -> &mut Cpu {
    let cpu = engine.all_processors().nth(number);
    cpu.expect("the engine has named it")
}

fn add_stops(engine: &mut DbtEngine, addresses: &[u64]) {
    for cpu in engine.all_processors() {
        for &address in addresses {
            cpu.add_stop(address);
        }
    }
}

/// Text in the guest's memory, as far as it is mapped.
fn string(cpu: &Cpu, address: u64, length: u64) -> String {
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
    let length = cpu.read_linear(address, &mut bytes);
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}

fn path(cpu: &Cpu, address: u64) -> String {
    let mut bytes = [0; PATH_MAX];
    cpu.read_linear(address, &mut bytes[..PATH_MAX - 1]);
    let path = std::ffi::CStr::from_bytes_until_nul(&bytes).unwrap_or_default();
    path.to_string_lossy().into_owned()
}

pub(super) const RAX: usize = 0;
const RDX: usize = 2;
const RBX: usize = 3;
pub(super) const RSP: usize = 4;
const RSI: usize = 6;
pub(super) const RDI: usize = 7;
const R9: usize = 9;
const R10: usize = 10;
const PROT_EXEC: u64 = 4;
const MAP_FIXED: u64 = 0x10;
const PATH_MAX: usize = 4096;
const LINE_MAX: u64 = 1024;
/// Linux numbers its system calls below this.
const CALLS: usize = 512;
const SECTIONS_MAX: usize = 10_000;
