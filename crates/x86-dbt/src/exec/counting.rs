//! Instruction counts by privilege level, and the markers with which a guest delimits a
//! measurement.
//!
//! Counts are updated only at privilege changes, so other instructions have no overhead. While
//! counting is on, SYSCALL and SYSRET are interpreted.

use std::ops::{AddAssign, Sub};

use super::stop_reason::StopReason;
use crate::cpu::exception::Origin;
use crate::exec::Cpu;
use crate::exec::views::{Debugger, Profiler};

const RSP: usize = 4;

/// Counts of retired instructions in user, kernel and interrupt context. See
/// [`set_counting`](crate::internal::profile::Profiler::set_counting).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct InstructionCounts {
    /// Instructions executed in ring 3.
    pub user: u64,
    /// Instructions executed in rings 0 to 2 for system calls, exceptions and kernel threads.
    pub kernel: u64,
    /// Instructions executed in rings 0 to 2 between an interrupt and the return to the interrupted
    /// code or to any user code.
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

    /// Returns the instructions since `earlier`.
    fn sub(self, earlier: Self) -> Self {
        Self {
            user: self.user.saturating_sub(earlier.user),
            kernel: self.kernel.saturating_sub(earlier.kernel),
            interrupts: self.interrupts.saturating_sub(earlier.interrupts),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Category {
    User,
    #[default]
    Kernel,
    /// An interrupt handler. Holds the stack pointer of the interrupted code, which identifies the
    /// matching IRET.
    Interrupt(u64),
}

#[derive(Debug, Default)]
pub(crate) struct CountingState {
    pub(crate) is_on: bool,
    pub(crate) stops_at_clock: bool,
    marker: Option<u32>,
    /// The counts at the start of the current `category`. `since` is the number of instructions
    /// retired at that point.
    counts: InstructionCounts,
    since: u64,
    category: Category,
}

impl CountingState {
    fn counts_at(&self, retired: u64) -> InstructionCounts {
        let mut counts = self.counts;
        *match self.category {
            Category::User => &mut counts.user,
            Category::Kernel => &mut counts.kernel,
            Category::Interrupt(_) => &mut counts.interrupts,
        } += retired.saturating_sub(self.since);
        counts
    }

    fn begin(&mut self, category: Category, retired: u64) {
        self.counts = self.counts_at(retired);
        (self.category, self.since) = (category, retired);
    }
}

impl Profiler {
    /// Turns [instruction counting](Self::instruction_counts) on or off, and resets the counts. The
    /// guest cannot observe counting. Snapshots do not include the counts, so call this again after
    /// a restore.
    ///
    /// The privilege level is tracked across interrupts, exceptions, system calls and their
    /// returns. It is not tracked across call gates, task switches or nested guests.
    pub fn set_counting(&mut self, is_on: bool) {
        let (category, since) = (self.0.category_of_cpl(), self.0.retired());
        let counting = &mut self.0.observers.counting;
        (counting.is_on, counting.counts) = (is_on, InstructionCounts::default());
        (counting.category, counting.since) = (category, since);
    }

    /// Returns the instructions retired since counting [started](Self::set_counting), or `None` if
    /// counting is off. An instruction that changes the privilege level counts toward the ring in
    /// which it began.
    #[must_use]
    pub fn instruction_counts(&self) -> Option<InstructionCounts> {
        let counting = &self.0.observers.counting;
        counting.is_on.then(|| counting.counts_at(self.0.retired()))
    }
}

impl Debugger {
    /// Stops execution with [`StopReason::Marker`] after each CPUID instruction that queries
    /// `leaf`. The caller may then replace the results in the registers.
    pub fn catch_cpuid(&mut self, leaf: Option<u32>) {
        self.0.observers.counting.marker = leaf;
    }

    /// Sets whether execution stops with [`StopReason::Clock`] after each RDTSC or RDTSCP in
    /// ring 3.
    pub fn catch_user_rdtsc(&mut self, stops: bool) {
        self.0.observers.counting.stops_at_clock = stops;
    }
}

impl Cpu {
    /// Stops the run if the CPUID leaf is the marker leaf. Call this before CPUID overwrites its
    /// input registers.
    #[inline]
    pub(crate) fn report_cpuid(&mut self) {
        if self.observers.counting.marker == Some(self.reg(0)) {
            let subleaf = self.reg(1);
            self.request_stop(StopReason::Marker { subleaf });
        }
    }

    #[inline]
    pub(crate) fn report_clock_read(&mut self) {
        if self.observers.counting.stops_at_clock && self.cpl == 3 {
            self.request_stop(StopReason::Clock);
        }
    }

    /// Updates the instruction counts after an interrupt or exception was delivered. `stack` is the
    /// stack pointer of the interrupted code.
    #[inline]
    pub(crate) fn count_delivery(&mut self, origin: Origin, stack: u64) {
        if !self.observers.counting.is_on {
            return;
        }
        let category = match (self.observers.counting.category, self.category_of_cpl()) {
            (outer @ Category::Interrupt(_), Category::Kernel) => outer,
            (_, Category::Kernel) if origin == Origin::External => Category::Interrupt(stack),
            (_, category) => category,
        };
        // INT n retires after its delivery.
        let retired = self.retired() + u64::from(origin == Origin::Software);
        self.observers.counting.begin(category, retired);
    }

    /// Updates the instruction counts after a system call, a system call return or an IRET has
    /// taken effect.
    #[inline]
    pub(crate) fn count_transfer(&mut self) {
        if !self.observers.counting.is_on {
            return;
        }
        let category = match (self.observers.counting.category, self.category_of_cpl()) {
            (outer @ Category::Interrupt(stack), Category::Kernel) if stack != self.regs[RSP] => {
                outer
            }
            (_, category) => category,
        };
        let retired = self.retired() + 1;
        self.observers.counting.begin(category, retired);
    }

    fn category_of_cpl(&self) -> Category {
        if self.cpl == 3 {
            Category::User
        } else {
            Category::Kernel
        }
    }
}
