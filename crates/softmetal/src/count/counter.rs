//! Handles the guest's breakpoints, and accumulates counts for each section of the program.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use count_all::marker;
use machine::engines::DbtEngine;
use machine::x86_dbt::debug::StopReason;
use machine::x86_dbt::internal::profile::InstructionCounts;
use machine::x86_dbt::{Registers, Vector};
use syscalls::Sysno;

use super::allocations::{Allocator, FUNCTIONS};
use super::criterion::Benchmark;
use super::guest::{Pass, Program};
use super::listing;
use super::random::Random;
use super::results::{Counts, Section};
use super::warm_up::{self, FirstCalls, WarmUp};
use crate::guest_calls::{R9, R10, RAX, RBX, RDI, RDX, RSI, RSP, read_path, read_string, vcpu};

/// A PID that cannot exist. The guest's shell signals it to mark the end of the program.
pub(super) const END_PROCESS: u64 = 2_147_483_646;

/// Running totals since the VM was restored, summed over all vCPUs.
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
        /// The totals at the most recent process exit. The counted program is the last process to
        /// exit.
        exit: Option<Totals>,
    },
    Ended(Counts),
}

/// The counts of one program.
#[derive(Debug)]
pub(crate) struct Counter {
    program: Program,
    phase: Phase,
    /// The running totals. The instruction and page fault counts are updated only by
    /// `current_totals`.
    totals: Totals,
    allocator: Allocator,
    random: Random,
    benchmark: Option<Benchmark<Totals>>,
    warm_up: Option<WarmUp<Totals>>,
    first_calls: FirstCalls,
    /// The tail of the current, incomplete line of standard output.
    line: String,
    /// The stack of sections that have begun but not ended.
    open: Vec<(String, Totals)>,
    /// The finished sections, in the order in which each first ended.
    sections: Vec<Section>,
    /// The program is a test harness that has measured nothing.
    is_empty_harness: bool,
    /// The error message for the first misuse of a marker.
    marker_error: Option<String>,
}

impl Counter {
    /// Creates a counter for `program`, and enables counting on the vCPUs of `engine`.
    pub(super) fn new(engine: &mut DbtEngine, program: Program) -> Self {
        for cpu in engine.all_processors() {
            cpu.profile_mut().set_counting(true);
            cpu.debug_mut().catch_system_calls(true);
            cpu.debug_mut().catch_cpuid(Some(marker::LEAF));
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
            line: String::new(),
            open: Vec::new(),
            sections: Vec::new(),
            is_empty_harness: false,
            marker_error: None,
        }
    }

    /// Whether the counted program is running, so that system calls are attributed to it.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running { .. })
    }

    /// Whether the counted program has exited. The guest prints its output after that.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    /// Returns the counts of each section, and the next pass to run, if any. A program without
    /// sections is reported as a single section.
    pub(super) fn finish(mut self) -> Result<(Vec<Section>, Option<Pass>)> {
        self.end_benchmark();
        if matches!(&self.program.pass, Pass::Test(listing) if !listing.is_finished()) {
            self.record_marker_error(AMBIGUOUS_OUTPUT.to_owned());
        }
        let name = self.program.name;
        let Phase::Ended(counts) = self.phase else {
            bail!("{name} was not seen to run to its end");
        };
        if let Pass::List(listing) = self.program.pass {
            return Ok((Vec::new(), Some(Pass::Test(listing))));
        }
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
        let calls = Some(self.first_calls).filter(|calls| !calls.is_empty());
        Ok((self.sections, calls.map(Pass::Warm)))
    }

    /// Handles a stop of the vCPU `number`.
    pub(crate) fn handle_stop(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        reason: StopReason,
    ) {
        match reason {
            StopReason::Address(address) => {
                let cpu = vcpu(engine, number);
                match self.allocator.allocator_function_at(cpu, address) {
                    Some(function) => self.totals.allocations[function] += 1,
                    None => self.random.on_return(cpu),
                }
            }
            StopReason::SystemCall { vector: None } => self.on_system_call(engine, number),
            StopReason::SystemCall { .. } => self.totals.system_calls[CALLS - 1] += 1,
            StopReason::Marker { subleaf } => self.on_marker(engine, number, subleaf),
            StopReason::Clock => self.on_clock_read(engine, number),
            _ => {}
        }
    }

    fn current_totals(&mut self, engine: &mut DbtEngine) -> Totals {
        let totals = &mut self.totals;
        (totals.instructions, totals.page_faults) = Default::default();
        for cpu in engine.all_processors() {
            totals.instructions += cpu.profile().instruction_counts().unwrap_or_default();
            totals.page_faults += cpu.counters().exceptions[Vector::PageFault as usize];
        }
        totals.clone()
    }

    fn on_system_call(&mut self, engine: &mut DbtEngine, number: usize) {
        let cpu = vcpu(engine, number);
        let registers = cpu.registers();
        let gpr = &registers.gpr;
        let call = usize::try_from(gpr[RAX]).unwrap_or(CALLS);
        match (&self.phase, Sysno::new(call)) {
            (Phase::Preparing, Some(Sysno::execve))
                if read_path(cpu, gpr[RDI]) == self.program.path =>
            {
                let start = self.current_totals(engine);
                self.phase = Phase::Running { start, exit: None };
            }
            (Phase::Preparing | Phase::Ended(_), _) => return,
            (Phase::Running { start, exit }, Some(Sysno::kill)) if gpr[RDI] == END_PROCESS => {
                self.phase = Phase::Ended(exit.as_ref().unwrap_or(start).counts_since(start));
            }
            (_, Some(Sysno::exit | Sysno::exit_group)) => {
                let now = self.current_totals(engine);
                if let Phase::Running { exit, .. } = &mut self.phase {
                    *exit = Some(now);
                }
            }
            (_, Some(Sysno::openat)) => self.allocator.on_open(read_path(cpu, gpr[RSI])),
            (_, Some(Sysno::mmap)) if gpr[RDX] & PROT_EXEC != 0 && gpr[R10] & MAP_FIXED != 0 => {
                add_stops(engine, &self.allocator.on_mmap(gpr[RDI], gpr[RSI], gpr[R9]));
            }
            (_, Some(Sysno::getrandom)) => add_stops(engine, &[self.random.on_entry(&registers)]),
            (_, Some(Sysno::write)) if self.should_parse_output(gpr[RDI]) => {
                let length = gpr[RDX].min(LINE_MAX as u64);
                let text = read_string(cpu, gpr[RSI].wrapping_add(gpr[RDX] - length), length);
                match self.program.pass {
                    Pass::Warm(_) => self.on_warm_output(&text),
                    _ => self.on_output(engine, &text),
                }
                for cpu in engine.all_processors() {
                    cpu.debug_mut()
                        .catch_user_rdtsc(self.benchmark.is_some() || self.warm_up.is_some());
                }
            }
            _ => {}
        }
        self.totals.system_calls[call.min(CALLS - 1)] += 1;
    }

    fn should_parse_output(&self, descriptor: u64) -> bool {
        match self.program.pass {
            Pass::Only => descriptor == 1 && self.program.is_test_harness,
            Pass::List(_) | Pass::Test(_) => descriptor == 1,
            Pass::Warm(_) => descriptor == 1 || descriptor == 2,
        }
    }

    /// Handles a completed write to standard output. A harness flushes each line, so each line ends
    /// a write.
    fn on_output(&mut self, engine: &mut DbtEngine, text: &str) {
        // Detect a test harness that ran nothing, so that it is left out of the results. `cargo
        // bench` starts such a harness for a library's unit tests.
        self.is_empty_harness |=
            text.contains(" 0 passed; 0 failed;") && text.contains(" 0 measured;");
        let text = std::mem::take(&mut self.line) + text;
        let text = &text[text.ceil_char_boundary(text.len().saturating_sub(LINE_MAX))..];
        let Some(line) = text
            .strip_suffix('\n')
            .and_then(|text| text.rsplit('\n').next())
        else {
            return text.clone_into(&mut self.line);
        };
        let start = match &mut self.program.pass {
            Pass::List(listing) => return listing.add_line(line),
            Pass::Test(listing) => listing.match_start_line(line),
            Pass::Only | Pass::Warm(_) => return,
        };
        let now = self.current_totals(engine);
        if let Some((name, false_ends)) = start {
            self.end_benchmark();
            self.benchmark = Some(Benchmark::new(name, false_ends, now));
        } else if let Some(benchmark) = self
            .benchmark
            .as_mut()
            .filter(|_| listing::is_end_line(line))
        {
            benchmark.on_possible_end(&now, |from, to| to.counts_since(from));
        }
    }

    /// Records the previous benchmark. Its end is known only when the next benchmark begins.
    fn end_benchmark(&mut self) {
        let Some(benchmark) = self.benchmark.take() else {
            return;
        };
        let Some((name, counts, call)) = benchmark.finish() else {
            return self.record_marker_error(AMBIGUOUS_OUTPUT.to_owned());
        };
        self.add_to_section(&name, counts);
        if self.program.needs_warm_run {
            self.first_calls.push((name, call));
        }
    }

    fn on_warm_output(&mut self, line: &str) {
        if let (Some(name), Pass::Warm(calls), None) = (
            warm_up::announced_benchmark(line),
            &mut self.program.pass,
            &self.warm_up,
        ) {
            let first = calls.extract_if(.., |(known, _)| known == name).next();
            self.warm_up = first.map(|(name, call)| WarmUp::new(name, call));
        } else if let Some(benchmark) = self
            .warm_up
            .take_if(|benchmark| warm_up::is_end_line(line, &benchmark.name))
        {
            let name = warm_up::section_name(&benchmark.name);
            if let Some(counts) = benchmark.finish(|from, to| to.counts_since(from)) {
                self.add_to_section(&name, counts);
            }
        }
    }

    fn on_clock_read(&mut self, engine: &mut DbtEngine, number: usize) {
        let now = self.current_totals(engine);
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

    fn on_marker(&mut self, engine: &mut DbtEngine, number: usize, request: u32) {
        let now = self.current_totals(engine);
        let cpu = vcpu(engine, number);
        let mut registers: Registers = cpu.registers();
        let gpr = &mut registers.gpr;
        let name = || read_string(cpu, gpr[RSI], gpr[RDI].min(marker::NAME_MAX as u64));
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
            marker::END => self.end_section(&name(), &now),
            _ => return,
        };
        (gpr[RAX], gpr[RDX]) = (count & 0xffff_ffff, count >> 32);
        gpr[RBX] = marker::ANSWER.into();
        cpu.set_registers(&registers);
    }

    /// Ends the section `name`, and returns its instruction count.
    fn end_section(&mut self, name: &str, now: &Totals) -> u64 {
        let Some(index) = self.open.iter().rposition(|(open, _)| open == name) else {
            self.record_marker_error(format!("ended the section {name:?}, which had not begun"));
            return 0;
        };
        let counts = now.counts_since(&self.open.remove(index).1);
        let instructions = counts.instructions();
        match &mut self.benchmark {
            _ if matches!(self.program.pass, Pass::Warm(_)) => {
                if let (Some(benchmark), "") = (&mut self.warm_up, name) {
                    benchmark.add_marked(counts);
                }
            }
            Some(benchmark) if name.is_empty() => {
                benchmark.marked.get_or_insert_default().add(counts);
            }
            // Ignore an unnamed section outside a counted benchmark. It is one of criterion's
            // samples, which criterion reports itself.
            None if name.is_empty() && self.program.is_criterion => {}
            _ => self.add_to_section(name, counts),
        }
        instructions
    }

    fn add_to_section(&mut self, name: &str, counts: Counts) {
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
    fn counts_since(&self, start: &Self) -> Counts {
        let call = |number| Sysno::new(number).map_or("other", |call| call.name());
        let instructions = self.instructions - start.instructions;
        Counts {
            program: instructions.user,
            kernel: instructions.kernel,
            interrupts: instructions.interrupts,
            page_faults: self.page_faults - start.page_faults,
            system_calls: deltas_by_name(&*self.system_calls, &*start.system_calls, call),
            allocations: deltas_by_name(&self.allocations, &start.allocations, |at| FUNCTIONS[at]),
        }
    }
}

/// Returns the nonzero differences, keyed by name.
fn deltas_by_name(
    now: &[u64],
    start: &[u64],
    name: fn(usize) -> &'static str,
) -> BTreeMap<String, u64> {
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

fn add_stops(engine: &mut DbtEngine, addresses: &[u64]) {
    for cpu in engine.all_processors() {
        for &address in addresses {
            cpu.debug_mut().add_breakpoint(address);
        }
    }
}

const PROT_EXEC: u64 = 4;
const MAP_FIXED: u64 = 0x10;
const LINE_MAX: usize = 1024;
const AMBIGUOUS_OUTPUT: &str = "has run other benchmarks than it lists, or prints lines that \
    cannot be told from criterion's: print to standard error instead";
/// Linux numbers its system calls below this.
const CALLS: usize = 512;
const SECTIONS_MAX: usize = 10_000;
