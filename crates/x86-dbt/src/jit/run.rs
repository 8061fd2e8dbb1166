//! The run loop: chooses between translated code and the interpreter for each block.

use super::hooks::hook_entries;
use super::tlb_miss::tlb_miss_handlers;
use crate::cpu::cpuid::Cpuid;
use crate::cpu::exception::Origin;
use crate::exec::Cpu;
use crate::exec::events::EVENT_POLL;
use crate::exec::exit::ExitReason;
use crate::memory::frame::Frame;
use crate::memory::ram::Ram;
use crate::platform::Platform;

impl Cpu {
    /// Creates a vCPU in its reset state (Intel SDM volume 3, table 10-1).
    ///
    /// # Errors
    ///
    /// If the host cannot allocate memory for generated code or for the TLB.
    ///
    /// # Panics
    ///
    /// If 64 vCPUs already use this RAM.
    pub fn new(cpuid: Cpuid, ram: Ram) -> std::io::Result<Self> {
        Self::with_frame(cpuid, ram, Frame::new()?)
    }

    /// Creates a vCPU that holds no descriptor and is cheaper to fork. Its soft TLB holds only one
    /// address space at a time.
    pub(crate) fn with_private_frame(cpuid: Cpuid, ram: Ram) -> std::io::Result<Self> {
        Self::with_frame(cpuid, ram, Frame::private()?)
    }

    fn with_frame(cpuid: Cpuid, ram: Ram, frame: Frame) -> std::io::Result<Self> {
        let mut cpu = Self::interpreter(cpuid, ram, frame)?;
        cpu.tlb.frame.header().tlb_miss_handlers = tlb_miss_handlers();
        cpu.tlb.frame.header().hook_entries = hook_entries();
        Ok(cpu)
    }

    /// Runs the guest for at most `budget` instructions, and returns why it stopped.
    ///
    /// If several exits occur together, subsequent calls return the remaining exits before
    /// executing anything. Use [`pending_exits`](Self::pending_exits) to take them all at once.
    ///
    /// A REP instruction counts as one instruction per 4,096 iterations. The guest cannot observe
    /// where a run ends.
    ///
    /// # Panics
    ///
    /// With [shadow paging](crate::internal::mmu::Mmu::set_shadow_paging), if a second vCPU uses
    /// the RAM.
    pub fn resume(&mut self, platform: &mut dyn Platform, budget: u64) -> ExitReason {
        if let Some(exit) = self.next_exit() {
            return exit;
        }
        let end = self.run_slice(platform, budget);
        self.queue_exits(end);
        self.next_exit().unwrap_or(ExitReason::Deadline)
    }

    /// Runs the guest once, without using the exit queue. Debug events and PAUSE exits are recorded
    /// separately, and make this method return `Deadline`.
    pub(crate) fn run_slice(&mut self, p: &mut dyn Platform, budget: u64) -> ExitReason {
        self.begin_run();
        self.reset_stop_state();
        self.user.begin(self.ticks);
        self.events |= EVENT_POLL;
        self.run.paused = false;
        self.run.limit = self.ticks.saturating_add(budget);
        let exit = self.run_loop(p);
        self.record_pending_breakpoint();
        // The platform measures idle time from this instruction count.
        p.set_retired(self.ticks);
        self.mark_written();
        self.end_run();
        exit
    }

    fn run_loop(&mut self, p: &mut dyn Platform) -> ExitReason {
        loop {
            if self.events != 0
                && let Some(exit) = self.handle_events(p)
            {
                return exit;
            }
            if self.ticks >= self.run.deadline || self.is_at_breakpoint() {
                return ExitReason::Deadline;
            }
            if self.take_kick() {
                return ExitReason::Kicked;
            }
            if self.user.is_native() && self.exits_to_user() {
                return ExitReason::UserMode;
            }
            if self.events != 0 || self.must_single_step() {
                self.run_one(p);
            } else {
                self.run_block(p);
            }
        }
    }

    fn run_block(&mut self, p: &mut dyn Platform) {
        if let Some(rest) = self.take_remainder() {
            return self.interpret_block(p, rest.block, rest.at);
        }
        if self.translator.is_on() && self.run_cached(p) {
            return;
        }
        let block = match self.block(p).map_err(|fault| self.fetch_failed(fault)) {
            Ok(block) => block,
            Err(exception) => return self.raise(p, exception, Origin::Fault),
        };
        if !self.block_within_code_segment(&block) {
            return self.run_one(p);
        }
        if self.translator.is_on() && self.run_translated(p, &block) {
            return;
        }
        self.interpret_block(p, block, 0);
    }
}
