//! Differential checking: repeats a native run in the emulator from the same state, and compares
//! the results.
//!
//! These may legitimately differ, and are ignored:
//! - RCX and R11 at a system call, which SYSCALL overwrites;
//! - a page fault's error code, as the stub maps fewer pages than the guest;
//! - the last x87 instruction and operand pointers;
//! - flags that the last instruction to write them leaves undefined;
//! - the bit for AMD's misaligned mode in `MXCSR_MASK`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::stubs::Exit as StubExit;
use x86_dbt::debug::StopReason;
use x86_dbt::internal::native::UserContext;
use x86_dbt::{Checkpoint, Cpu, ExitReason, Isolated, State, Vector};

/// The results of comparing native runs with the emulator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Checks {
    /// Runs with the same exit, registers and modified pages.
    pub same: u64,
    /// Runs ended by a deadline or signal, at a point that the emulator cannot reproduce.
    pub unfinished: u64,
    /// Runs whose results differed.
    pub different: u64,
    /// Descriptions of the first mismatches, each with the run's start address.
    pub differences: Vec<String>,
}

/// Checks a limited number of native runs.
#[derive(Debug)]
pub(crate) struct Checker {
    /// The number of runs still to check.
    left: u64,
    pub(crate) found: Checks,
}

/// The state at the start of a native run.
#[derive(Debug)]
pub(crate) struct RunStart {
    checkpoint: Checkpoint,
    user: UserContext,
}

impl Checker {
    pub(crate) fn new(left: u64) -> Self {
        Self {
            left,
            found: Checks::default(),
        }
    }

    /// Takes a checkpoint before a native run; `None` once enough runs were checked. The stub's
    /// writable pages must be unmapped before it runs.
    pub(crate) fn begin_run(&mut self, cpu: &Cpu, user: &UserContext) -> Option<RunStart> {
        self.left = self.left.checked_sub(1)?;
        Some(RunStart {
            checkpoint: cpu.ram().checkpoint(),
            user: user.clone(),
        })
    }

    /// Skips a run whose end point cannot be reproduced.
    pub(crate) fn skip_run(&mut self, cpu: &Cpu, start: &RunStart) {
        self.found.unfinished += 1;
        cpu.ram().remove_checkpoint(start.checkpoint);
    }

    /// Repeats a run in the emulator and compares the results. `cpu` holds the native result on
    /// entry, and the emulated result on return.
    pub(crate) fn compare(&mut self, cpu: &mut Cpu, start: &RunStart, exit: StubExit) {
        let mut native = UserState::from_cpu(cpu);
        let rip = native.state.registers.rip;
        if rip == start.user.registers.rip && is_cpuid_or_tsc_read(cpu, rip) {
            // The run stopped at its first instruction, so there is nothing to compare.
            return self.skip_run(cpu, start);
        }
        let native_pages = changed_pages(cpu, start.checkpoint);
        start.restore(cpu);
        let began = cpu.ticks();
        let mut differences = run_to(cpu, exit, rip);
        let emulated = UserState::from_cpu(cpu);
        let [a, b] = [&native, &emulated].map(|side| side.state.registers.rflags & STATUS);
        if a != b {
            let undefined = start.find_undefined_flags(cpu, cpu.ticks() - began, a ^ b);
            native.state.registers.rflags ^= (a ^ b) & undefined;
        }
        differences.extend(register_differences(&native, &emulated, exit));
        let emulated = changed_pages(cpu, start.checkpoint);
        differences.extend(memory_differences(native_pages, emulated));
        cpu.ram().remove_checkpoint(start.checkpoint);
        if differences.is_empty() {
            self.found.same += 1;
            return;
        }
        self.found.different += 1;
        if self.found.differences.len() < REPORTED_MAX {
            let what = differences.join("; ");
            let text = format!("from {:#x} to {exit:x?}: {what}", start.user.registers.rip);
            self.found.differences.push(text);
        }
    }
}

/// Returns the contents of the pages that changed since the checkpoint.
fn changed_pages(cpu: &Cpu, since: Checkpoint) -> Vec<(u64, Vec<u8>)> {
    let changed = cpu.ram().changed_since(since).unwrap_or_default();
    let page = |gpa| {
        let mut bytes = vec![0; 4096];
        let is_ram = cpu.ram().read_page(gpa, &mut bytes);
        debug_assert!(is_ram, "only RAM changes");
        (gpa, bytes)
    };
    changed.into_iter().map(page).collect()
}

impl RunStart {
    fn restore(&self, cpu: &mut Cpu) {
        cpu.ram().restore(self.checkpoint);
        // Flush the TLB, so that the page walks set the accessed bits again.
        cpu.mmu_mut().flush_tlb();
        cpu.native_mut().set_context(&self.user);
    }

    /// The status flags that are undefined after `length` instructions. Single-steps a growing tail
    /// of the run until it finds the last writer of each flag in `wanted`. `cpu` is at the end of
    /// the run before and after the call.
    fn find_undefined_flags(&self, cpu: &mut Cpu, length: u64, wanted: u64) -> u64 {
        let mut latest = LOOKBACK;
        loop {
            latest = latest.min(length);
            self.restore(cpu);
            let began = cpu.ticks();
            cpu.resume(&mut Isolated, length - latest);
            let (mut written, mut undefined) = (0, 0);
            while cpu.ticks() - began < length {
                let (changed, new) = cpu.native().next_status_flags();
                written |= changed;
                undefined = undefined & !changed | new;
                cpu.debug_mut().step(&mut Isolated);
            }
            if wanted & !written == 0 || latest == length {
                return undefined;
            }
            latest *= 16;
        }
    }
}

/// The CPU state that user code can observe.
struct UserState {
    state: State,
    ymm_upper: Option<[[u64; 2]; 16]>,
}

impl UserState {
    fn from_cpu(cpu: &Cpu) -> Self {
        Self {
            state: cpu.state(),
            ymm_upper: cpu.vector_state().map(|vectors| vectors.ymm_upper),
        }
    }
}

/// Runs the emulator up to `rip`, where the native run ended with `exit`. Returns a description of
/// the difference if the emulator stops for another reason.
fn run_to(cpu: &mut Cpu, exit: StubExit, rip: u64) -> Vec<String> {
    // RDTSC, CPUID and RDTSCP trap only in the stub, so the emulator needs a breakpoint to stop at
    // them.
    let is_emulated = is_cpuid_or_tsc_read(cpu, rip);
    if is_emulated {
        cpu.debug_mut().add_breakpoint(rip);
    }
    cpu.debug_mut().catch_exceptions(u32::MAX);
    cpu.debug_mut().catch_system_calls(true);
    let stop = match cpu.resume(&mut Isolated, LENGTH_MAX) {
        ExitReason::Debug(stop) => Some(stop),
        _ => None,
    };
    cpu.debug_mut().catch_exceptions(0);
    cpu.debug_mut().catch_system_calls(false);
    cpu.debug_mut().remove_breakpoint(rip);
    let is_same = match (exit, stop) {
        (StubExit::Exception { vector: 6 | 13 }, Some(StopReason::Address(_))) => is_emulated,
        (StubExit::SystemCall, Some(StopReason::SystemCall { .. })) => true,
        (
            StubExit::PageFault { address, .. },
            Some(StopReason::Exception {
                vector,
                address: found,
                ..
            }),
        ) => vector == Vector::PageFault && found == Some(address),
        (StubExit::Exception { vector }, Some(StopReason::Exception { vector: found, .. })) => {
            vector == found as u8
        }
        _ => false,
    };
    let what = || format!("the emulator stopped for {stop:x?}");
    (!is_same).then(what).into_iter().collect()
}

/// Whether the instruction at `rip` is RDTSC, CPUID or RDTSCP, which can trap in the stub.
fn is_cpuid_or_tsc_read(cpu: &Cpu, rip: u64) -> bool {
    let mut code = [0; 3];
    cpu.read_linear(rip, &mut code);
    matches!(code, [0x0f, 0x31 | 0xa2, _] | [0x0f, 0x01, 0xf9])
}

/// Describes the differences between the registers.
fn register_differences(native: &UserState, emulated: &UserState, exit: StubExit) -> Vec<String> {
    const NAMES: [&str; 16] = [
        "rax", "rcx", "rdx", "rbx", "rsp", "rbp", "rsi", "rdi", "r8", "r9", "r10", "r11", "r12",
        "r13", "r14", "r15",
    ];
    const RF: u64 = 1 << 16;
    let (a, b) = (&native.state.registers, &emulated.state.registers);
    let is_call = exit == StubExit::SystemCall;
    let general = (0..16).map(|at| (NAMES[at], a.gpr[at], b.gpr[at]));
    let general = general.filter(|&(name, ..)| !(is_call && matches!(name, "rcx" | "r11")));
    let base = |side: &UserState, at: usize| side.state.segments[at].base;
    let words = general.chain([
        ("rip", a.rip, b.rip),
        ("rflags", a.rflags & !RF, b.rflags & !RF),
        ("fs", base(native, 4), base(emulated, 4)),
        ("gs", base(native, 5), base(emulated, 5)),
    ]);
    let words = words.filter(|(_, a, b)| a != b);
    let mut found: Vec<_> = words
        .map(|(name, a, b)| format!("{name} {a:#x}, not {b:#x}"))
        .collect();
    let fx = native.state.fx.iter().zip(&emulated.state.fx).enumerate();
    let known = fx.filter(|(at, _)| !X87_LATEST.contains(at) && *at < XMM_END);
    if let Some((at, (a, b))) = known.into_iter().find(|(_, (a, b))| a != b) {
        found.push(format!("x87 or SSE state, byte {at}: {a:#x}, not {b:#x}"));
    }
    if native.ymm_upper != emulated.ymm_upper {
        found.push("upper halves of the YMM registers".to_owned());
    }
    found
}

/// Describes the differences between the modified pages.
fn memory_differences(native: Vec<(u64, Vec<u8>)>, emulated: Vec<(u64, Vec<u8>)>) -> Vec<String> {
    let (native, emulated): (BTreeMap<_, _>, BTreeMap<_, _>) =
        (native.into_iter().collect(), emulated.into_iter().collect());
    let gpas: BTreeSet<_> = native.keys().chain(emulated.keys()).collect();
    let difference = |gpa: &u64| match (native.get(gpa), emulated.get(gpa)) {
        (Some(a), Some(b)) if a == b => None,
        (Some(a), Some(b)) => {
            let mut differs = (0..a.len()).filter(|&at| a[at] != b[at]);
            let at = differs.find(|&at| at % 64 != MXCSR_MASK || a[at] ^ b[at] != 1 << 1)?;
            let end = a.len().min(at + 8);
            Some(format!(
                "memory at {:#x}: {:x?}, not {:x?}",
                gpa + at as u64,
                &a[at..end],
                &b[at..end]
            ))
        }
        (Some(_), None) => Some(format!("page {gpa:#x} changed only in the native run")),
        _ => Some(format!("page {gpa:#x} changed only in the emulator")),
    };
    gpas.into_iter().filter_map(difference).collect()
}

/// The instruction limit of the emulated run. It exceeds the number of instructions that a host can
/// execute within `CHECKED_RUN_MAX`.
const LENGTH_MAX: u64 = 1 << 33;
/// The number of instructions at the end of a run that are searched first for the last write to a
/// flag.
const LOOKBACK: u64 = 8;
/// CF, PF, AF, ZF, SF, OF.
const STATUS: u64 = 0x8d5;
/// The maximum number of mismatches that are described.
const REPORTED_MAX: usize = 16;
/// The last x87 opcode and pointers in the FXSAVE area, which vary between CPU models.
const X87_LATEST: Range<usize> = 6..24;
const XMM_END: usize = 416;
/// The offset in the XSAVE area of the `MXCSR_MASK` byte that holds the bit for AMD's misaligned
/// SSE mode.
const MXCSR_MASK: usize = 30;

#[cfg(test)]
mod tests;
