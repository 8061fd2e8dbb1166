//! Instructions that translated code leaves to the interpreter, and the way back from there.

use std::rc::Rc;

use crate::codegen::site::Site;
use crate::cpu::exception::Origin;
use crate::cpu::segment::CS;
use crate::exec::block::Block;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL};
use crate::exec::{Call, Cpu};
use crate::platform::Platform;

impl Cpu {
    /// Interprets the instruction that translated code has reached, and its cluster; returns
    /// whether translated code must be left.
    pub(super) fn interpret(&mut self, p: &mut dyn Platform) -> bool {
        self.sync_ring_from_frame();
        self.sync_x87_from_frame();
        self.sync_system_from_frame();
        let budget = self.tlb.frame.kicker().take_budget();
        let site = Site(self.tlb.frame.header().site as u32);
        if site.is_block_hook() {
            return self.report_unit(site);
        }
        let (first, end) = (site.first(), site.end());
        let unit = &self.translator.units[site.unit().0 as usize];
        let (block, mode) = (Rc::clone(&unit.block), unit.mode);
        // The whole unit has been charged to the budget.
        let whole = block.ops.len() as u64;
        let start = (self.translator.end - whole).wrapping_add_signed(-budget);
        self.ticks = start + first as u64;
        self.rip = block.rip().wrapping_add(block.start(first));
        let (epoch, protections) = (self.tlb.epoch, self.tlb.protections);
        let fetches = (self.derived.code_bits, self.fetch_bank());
        let mut at = first;
        let mut after = self.interpret_instruction(p, &block, site, at);
        while after.is_straight
            && at + 1 < end
            && block.is_valid()
            && self.ticks < self.run.deadline
            // The next bytes are still those that would be fetched.
            && self.tlb.epoch == epoch
            && (self.derived.code_bits, self.fetch_bank()) == fetches
        {
            at += 1;
            after = self.interpret_instruction(p, &block, site, at);
        }
        self.translator.stats.clusters += u64::from(at > first);
        let ahead = (block.ops.len() - at) as u64;
        let is_kicked = self.is_kicked();
        let continues = after.is_straight
            && !is_kicked
            && at + 1 == end
            // No code follows the call for a unit's last instruction (invariant 16).
            && ahead > 1
            // A return in a trace may lead to the byte after it, where the trace does not continue.
            && !block.is_joint(at)
            && block.is_valid()
            // No TLB invalidation or write protection has outdated the unit's address checks.
            && self.tlb.epoch == epoch
            && self.tlb.protections == protections
            && self.translation_mode() == Some(mode)
            && self.run.deadline.saturating_sub(self.ticks) >= ahead - 1;
        // Without devices and a kernel, the deadline and the rest of the header cannot change.
        if continues
            && self.observers.hooks.is_active()
            && !site.is_untranslated()
            && self.translator.units[site.unit().0 as usize].is_current(site.unit())
        {
            self.translator.code.publish();
            self.sync_user_state_to_frame();
            return false;
        }
        if !continues {
            let done = self.ticks.wrapping_sub(start) as usize;
            self.depart(&block, block.ops.len(), done);
        }
        // The instructions that follow are already charged.
        let charged = if continues { whole - end as u64 } else { 0 };
        let stays = after.is_settled && !is_kicked && !self.may_exit_to_user();
        let resumes = continues || stays && self.resume_elsewhere(p);
        if resumes {
            self.translator.code.publish();
            // No budget for another iteration: a loop then exits from a replaced unit.
            let unit = site.unit();
            let is_replaced = continues && !self.translator.units[unit.0 as usize].is_current(unit);
            self.translator.end = self.ticks + if is_replaced { charged } else { self.budget() };
            self.sync_to_frame(self.translator.end - self.ticks - charged);
        }
        self.translator.simulated = !resumes;
        !resumes
    }

    /// Handles the events of an instruction; returns whether nothing more needs to be handled.
    fn has_settled(&mut self, p: &mut dyn Platform) -> bool {
        self.events & !(EVENT_BREAK | EVENT_POLL) == 0
            && self.handle_events(p).is_none()
            && self.events == 0
            && !self.must_single_step()
    }

    /// Makes translated code resume at RIP, which is not after the instruction just run; returns
    /// whether that is possible.
    fn resume_elsewhere(&mut self, p: &mut dyn Platform) -> bool {
        if self.ticks >= self.run.deadline {
            return false;
        }
        let code = match self.known_code() {
            Some(code) => code,
            // A fault is ignored here: the run loop finds it again and raises it.
            None => {
                if !self.is_code_in_ram() {
                    return false;
                }
                let Ok(block) = self.block(p) else {
                    return false;
                };
                let Some(code) = self.host_code(&block).filter(|_| self.events == 0) else {
                    return false;
                };
                code
            }
        };
        self.tlb.frame.header().resume = code.address() as u64;
        true
    }

    /// The number of accesses so far that translated code can never make itself.
    fn trapped_accesses(&self) -> u64 {
        self.stats.mmio + self.stats.traced_writes + self.observers.hooks.accesses
    }

    /// Interprets instruction `at` of `block`, at RIP, and records whether it traps.
    #[inline(always)]
    fn interpret_instruction(
        &mut self,
        p: &mut dyn Platform,
        block: &Block,
        site: Site,
        at: usize,
    ) -> After {
        let op = &block.ops[at];
        self.run.call = Call::None;
        let next = self.rip.wrapping_add(u64::from(op.len)) & self.derived.ip_mask;
        let code_base = self.derived.base[usize::from(CS)];
        let traps = self.trapped_accesses();
        self.translator.stats.simulated += 1;
        self.begin_instruction(next);
        let faulted = match (op.handler)(self, p, op) {
            Ok(()) => {
                self.rip = self.instruction.next_rip;
                self.ticks += 1;
                false
            }
            Err(exception) => {
                self.raise(p, exception, Origin::Fault);
                true
            }
        };
        let trapped = self.trapped_accesses() != traps;
        let stats = &mut self.translator.stats;
        stats.simulated_untranslated += u64::from(site.is_untranslated());
        if !site.is_untranslated() && (trapped || block.is_trapping(at)) {
            self.translator
                .adapt(&mut self.tlb.frame, site.unit(), at, trapped);
        }
        let (is_settled, is_diverted) = match self.events {
            0 => (true, false),
            // RIP does not show an interrupt or VM exit whose handler starts at `next`. The unit
            // would then use its shared TLB checks with another RSP (invariant 16).
            _ => {
                let before = self.integer_state();
                (self.has_settled(p), self.integer_state() != before)
            }
        };
        let is_at_next = self.rip == next && self.derived.base[usize::from(CS)] == code_base;
        After {
            is_settled,
            is_straight: is_settled && !faulted && !is_diverted && is_at_next,
        }
    }

    /// The general registers and RFLAGS.
    fn integer_state(&self) -> ([u64; 16], u64) {
        (std::array::from_fn(|number| self.regs[number]), self.flags)
    }
}

/// The state of the processor after the interpreter.
#[derive(Clone, Copy)]
struct After {
    /// No event is pending.
    is_settled: bool,
    /// No event is pending, and execution continues at the next instruction.
    is_straight: bool,
}
