//! Instruction counts by privilege, and the stops with which a program marks what to count.
//!
//! The count of retired instructions is divided at each change of privilege, so that no instruction
//! in between costs more. Translated code leaves SYSCALL and SYSRET to the interpreter meanwhile.

use std::ops::{AddAssign, Sub};

use super::stop_reason::StopReason;
use crate::cpu::exception::Origin;
use crate::exec::Cpu;
use crate::exec::views::{Debugger, Profiler};

const RSP: usize = 4;

/// Retired instructions, by the code that they belong to. See
/// [`set_counting`](crate::profile::Profiler::set_counting).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct InstructionCounts {
    /// Instructions executed in ring 3.
    pub user: u64,
    /// Instructions executed in other rings: system calls, exceptions and the kernel's own threads.
    pub kernel: u64,
    /// Instructions executed in other rings from an interrupt on, until the interrupted code or any
    /// user code continues.
    pub interrupts: u64,
}

impl AddAssign for InstructionCounts {
    fn add_assign(&mut self, other: Self) {
        self.user += other.user;
        self.kernel += other.kernel;
        self.interrupts += other.interrupts;
    }
}

impl Sub for InstructionCounts {
    type Output = Self;

    /// The instructions since `earlier`.
    fn sub(self, earlier: Self) -> Self {
        Self {
            user: self.user.saturating_sub(earlier.user),
            kernel: self.kernel.saturating_sub(earlier.kernel),
            interrupts: self.interrupts.saturating_sub(earlier.interrupts),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Code {
    User,
    #[default]
    Kernel,
    /// An interrupt handler, with the stack pointer of the interrupted code, by which its IRET is
    /// recognized.
    Interrupt(u64),
}

#[derive(Debug, Default)]
pub(crate) struct Counting {
    pub(crate) is_on: bool,
    pub(crate) stops_at_clock: bool,
    marker: Option<u32>,
    /// The counts when `code` began, after `since` retired instructions.
    counts: InstructionCounts,
    since: u64,
    code: Code,
}

impl Counting {
    fn counts_at(&self, retired: u64) -> InstructionCounts {
        let mut counts = self.counts;
        *match self.code {
            Code::User => &mut counts.user,
            Code::Kernel => &mut counts.kernel,
            Code::Interrupt(_) => &mut counts.interrupts,
        } += retired.saturating_sub(self.since);
        counts
    }

    fn begin(&mut self, code: Code, retired: u64) {
        self.counts = self.counts_at(retired);
        (self.code, self.since) = (code, retired);
    }
}

impl Profiler {
    /// Starts [counting instructions](Self::instruction_counts) from zero, or stops. The guest
    /// cannot observe it. Counts are not saved: start again after a restore.
    ///
    /// Privilege is followed through interrupts, exceptions, system calls and the returns from
    /// them, but not through call gates, task switches or nested guests.
    pub fn set_counting(&mut self, is_on: bool) {
        let (code, since) = (self.0.code_of_ring(), self.0.retired());
        let counting = &mut self.0.observers.counting;
        (counting.is_on, counting.counts) = (is_on, InstructionCounts::default());
        (counting.code, counting.since) = (code, since);
    }

    /// The instructions retired since counting [started](Self::set_counting); `None` if it is off.
    /// An instruction that changes the privilege belongs to the ring in which it began.
    #[must_use]
    pub fn instruction_counts(&self) -> Option<InstructionCounts> {
        let counting = &self.0.observers.counting;
        counting.is_on.then(|| counting.counts_at(self.0.retired()))
    }
}

impl Debugger {
    /// Makes runs stop after each CPUID of this leaf, with [`StopReason::Marker`]. The caller may
    /// then replace the instruction's results in the registers.
    pub fn catch_cpuid(&mut self, leaf: Option<u32>) {
        self.0.observers.counting.marker = leaf;
    }

    /// Makes runs stop after each RDTSC and RDTSCP in ring 3, with [`StopReason::Clock`].
    pub fn catch_user_rdtsc(&mut self, stops: bool) {
        self.0.observers.counting.stops_at_clock = stops;
    }
}

impl Cpu {
    /// Stops the run if the CPUID leaf is the marker leaf. Call before CPUID overwrites its input
    /// registers.
    #[inline]
    pub(crate) fn report_cpuid(&mut self) {
        if self.observers.counting.marker == Some(self.reg(0)) {
            let subleaf = self.reg(1);
            self.stop_for(StopReason::Marker { subleaf });
        }
    }

    #[inline]
    pub(crate) fn report_clock_read(&mut self) {
        if self.observers.counting.stops_at_clock && self.cpl == 3 {
            self.stop_for(StopReason::Clock);
        }
    }

    /// Updates the instruction counts. Call after the delivery of an event to code whose stack
    /// pointer was `stack`.
    #[inline]
    pub(crate) fn count_delivery(&mut self, origin: Origin, stack: u64) {
        if !self.observers.counting.is_on {
            return;
        }
        let code = match (self.observers.counting.code, self.code_of_ring()) {
            (outer @ Code::Interrupt(_), Code::Kernel) => outer,
            (_, Code::Kernel) if origin == Origin::External => Code::Interrupt(stack),
            (_, code) => code,
        };
        // INT n retires after its delivery.
        let retired = self.retired() + u64::from(origin == Origin::Software);
        self.observers.counting.begin(code, retired);
    }

    /// Updates the instruction counts. Call after the effects of a system call, a return from one,
    /// or IRET.
    #[inline]
    pub(crate) fn count_transfer(&mut self) {
        if !self.observers.counting.is_on {
            return;
        }
        let code = match (self.observers.counting.code, self.code_of_ring()) {
            (outer @ Code::Interrupt(stack), Code::Kernel) if stack != self.regs[RSP] => outer,
            (_, code) => code,
        };
        let retired = self.retired() + 1;
        self.observers.counting.begin(code, retired);
    }

    fn code_of_ring(&self) -> Code {
        if self.cpl == 3 {
            Code::User
        } else {
            Code::Kernel
        }
    }
}
