//! The emulator's main loop, which resumes the `Cpu` until the run has a reason to end.

use std::any::Any;
use std::collections::VecDeque;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use smallvec::SmallVec;

use super::call::PendingCall;
use super::dispatch::{CalledHooks, DeferredChanges};
use super::timeout::Deadline;
use super::traps::RecentFaults;
use super::{CaughtException, Emulator, Exit, HookId};
use crate::cpu::NEXT_RIP_REGISTER;
use crate::exec::exit::ExitReason;
use crate::exec::hooks::device_log::DeviceAccesses;
use crate::exec::hooks::{ExitDetail, HookKind};
use crate::exec::vcpu::fields::InstructionState;

/// The number of runs that can be in progress. It keeps a recursive guest from overflowing the
/// host's stack.
const DEPTH_MAX: u32 = 64;

/// State that carries over from one run to the next. Snapshots include it.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// The unfinished calls, outermost first.
    pub(super) calls: SmallVec<PendingCall, 1>,
    /// Set while the instruction at RIP waits to be resumed: after a stop, a fault or a part of its
    /// iterations. Completing the instruction or setting RIP clears it.
    pub(super) called: Option<CalledHooks>,
    /// The device accesses that this instruction has already made.
    pub(super) devices: DeviceAccesses,
    pub(super) exception: Option<CaughtException>,
}

impl Progress {
    /// Like `clone_from`, but fast for the empty collections that fuzzers' snapshots have.
    pub(super) fn restore(&mut self, saved: &Self) {
        let Self {
            calls,
            called,
            devices,
            exception,
        } = saved;
        (self.called, self.exception) = (*called, *exception);
        self.calls.clear();
        self.devices.clear();
        if !calls.is_empty() || !devices.is_empty() {
            self.clone_from(saved);
        }
    }
}

/// The state of the innermost run.
#[derive(Default)]
pub(super) struct Run {
    /// The tick count from which the run's own instructions are counted.
    pub(super) start: u64,
    /// The number of jumps and faults that count toward the limit.
    pub(super) extra_steps: u64,
    pub(super) deadline: Option<Deadline>,
    /// A hook has returned `Action::Stop`.
    pub(super) is_stopped: bool,
    /// A nested run has been kicked.
    is_kicked: bool,
    /// The hooks to skip, while the `Cpu` executes only the instruction that they were called for.
    pub(super) called: CalledHooks,
    /// A hook has made the `Cpu` exit, and has recorded how the guest resumes.
    pub(super) has_exited_at_hook: bool,
    pub(super) deferred: DeferredChanges,
    pub(super) faults: RecentFaults,
    /// The new hooks that [join](Emulator::join_event) the current event.
    pub(super) joining: VecDeque<HookId>,
    /// The panic of a hook that translated code has called.
    pub(super) panic: Option<Box<dyn Any + Send>>,
}

impl Run {
    #[inline(always)]
    pub(super) fn has_timed_out(&self) -> bool {
        self.deadline.as_ref().is_some_and(Deadline::has_passed)
    }
}

impl Emulator<'_> {
    /// Runs at most `limit` instructions, starting at RIP. Pass 1 to single-step.
    ///
    /// To guarantee that every run ends, three other things count as an instruction: each
    /// interruption of a REP instruction, which happens at least every 4,096 iterations; each
    /// instruction that a hook abandons by changing RIP; and each hooked fault or exception after
    /// the first 64 in a row. Runs that hooks start have their own limits.
    ///
    /// Results and hook calls do not depend on how execution is divided into runs.
    pub fn run(&mut self, limit: u64) -> Exit {
        self.run_to(None, limit)
    }

    /// Like [`run`](Self::run), but stops when the guest reaches the linear `address`, before
    /// calling that address's hooks. The address need not be mapped. If the guest is already there,
    /// nothing runs.
    pub fn run_until(&mut self, address: u64, limit: u64) -> Exit {
        self.run_to(Some(address), limit)
    }

    fn run_to(&mut self, until: Option<u64>, limit: u64) -> Exit {
        self.guest.cpu.mark_changed();
        let handle = &self.guest.cpu;
        let (pointer, origin, depth) = (handle.pointer(), handle.origin, handle.depth);
        if depth == DEPTH_MAX {
            return Exit::NestingLimit;
        }
        self.set_end_breakpoint(depth as usize, until);
        let cpu = &mut self.guest.cpu;
        // A hook inside an instruction may have started this run.
        let instruction = (depth > 0).then(|| mem::take(&mut cpu.instruction));
        let next_rip = cpu.regs[usize::from(NEXT_RIP_REGISTER)];
        let run = Run {
            start: cpu.ticks,
            deadline: Deadline::of_run(self.timeout, self.run.deadline),
            ..Run::default()
        };
        let outer = mem::replace(&mut self.run, run);
        cpu.depth = depth + 1;

        let exit = catch_unwind(AssertUnwindSafe(|| self.run_loop(until, limit)));

        let cpu = &mut self.guest.cpu;
        cpu.check_identity(pointer);
        let was_kicked = self.run.is_kicked;
        (self.run, cpu.origin, cpu.depth) = (outer, origin, depth);
        cpu.origin.has_run = true;
        if let Some(instruction) = instruction {
            cpu.instruction = instruction;
            cpu.regs[usize::from(NEXT_RIP_REGISTER)] = next_rip;
            cpu.observers.hooks.exit_detail = None;
            cpu.observers.hooks.has_fetch_failed = false;
        }
        let exit = exit.unwrap_or_else(|panic| {
            if depth == 0 {
                cpu.instruction = InstructionState::default();
            }
            resume_unwind(panic)
        });
        self.run.is_kicked |= was_kicked || exit == Exit::Kicked;
        self.guest.record_exit_from_call(exit);
        exit
    }

    /// Moves the breakpoint of the runs at this `depth` to `until`.
    fn set_end_breakpoint(&mut self, depth: usize, until: Option<u64>) {
        if self.ends.len() == depth {
            self.ends.push(None);
        }
        let previous = mem::replace(&mut self.ends[depth], until);
        if previous == until {
            return;
        }
        if let Some(address) = previous
            && !self.ends.contains(&previous)
            && !self.return_addresses.contains(&address)
        {
            let cpu = &mut self.guest.cpu;
            cpu.debug_mut().remove_breakpoint(address);
            // Drop the block that the breakpoint has cut short, so that block sizes do not depend
            // on earlier runs.
            let before = address.wrapping_sub(1);
            cpu.drop_blocks_in(before..=before);
        }
        if let Some(address) = until {
            self.guest.cpu.debug_mut().add_breakpoint(address);
        }
    }

    fn run_loop(&mut self, until: Option<u64>, limit: u64) -> Exit {
        loop {
            if self.guest.complete_call() {
                return Exit::Returned;
            }
            if until == Some(self.guest.cpu.code_address()) {
                return Exit::Reached;
            }
            let budget = limit.saturating_sub(self.own_ticks() + self.run.extra_steps);
            if budget == 0 {
                return Exit::InstructionLimit;
            }
            if self.run.has_timed_out() {
                return Exit::Timeout;
            }
            let slice = self.run.deadline.as_mut().map(Deadline::next_slice);
            self.guest.cpu.observers.hooks.work_left = slice;
            let reason = self.run_cpu(slice.map_or(budget, |slice| slice.min(budget)));
            if let Some(exit) = self.handle_exit(reason) {
                return exit;
            }
            if self.run.is_stopped {
                return Exit::Stopped;
            }
            if self.run.is_kicked {
                return Exit::Kicked;
            }
        }
    }

    /// Returns the ticks of this run, without those of nested runs.
    pub(super) fn own_ticks(&self) -> u64 {
        self.guest.cpu.ticks.wrapping_sub(self.run.start)
    }

    /// Runs the `Cpu` for at most `budget` instructions, and records how the guest resumes.
    fn run_cpu(&mut self, budget: u64) -> ExitReason {
        self.update_coverage();
        let (start, cpu) = (self.own_ticks(), &mut *self.guest.cpu);
        // Otherwise the vCPU would deliver an already reported exception instead of stopping again.
        cpu.observers.stops.clear_reported();
        let hooks = &mut cpu.observers.hooks;
        (hooks.exit_detail, hooks.has_fetch_failed, hooks.is_exiting) = (None, false, false);
        let called = (self.guest.progress.called.take()).filter(|_| hooks.has_code_hooks());
        (self.run.called, self.run.has_exited_at_hook) = (called.unwrap_or_default(), false);
        let replays = !self.guest.progress.devices.is_empty();
        if replays {
            cpu.instruction.devices.to_replay = mem::take(&mut self.guest.progress.devices);
        }
        let is_resuming = called.is_some() || replays;

        let reason = self.resume_cpu(if is_resuming { 1 } else { budget });

        if !self.guest.cpu.instruction.devices.is_empty() {
            let has_advanced = self.own_ticks() != start;
            self.guest.progress.devices = self.guest.cpu.take_device_accesses(has_advanced);
        }
        // Debug events come first, and make the other exits obsolete.
        self.guest.cpu.run.exits.clear();
        if self.guest.cpu.observers.hooks.is_exiting {
            self.apply_deferred_changes();
        }
        if self.guest.cpu.observers.hooks.exit_detail == Some(ExitDetail::Unfinished) {
            self.record_unfinished();
        } else if self.own_ticks() == start && !self.run.has_exited_at_hook {
            self.guest.progress.called = called;
        }
        reason
    }

    /// Records that the instruction at RIP has had its hooks, but has not completed.
    pub(super) fn record_unfinished(&mut self) {
        self.guest.progress.called = Some(CalledHooks {
            address: self.hooks.newest,
            instruction: match self.guest.cpu.observers.hooks.has_fetch_failed {
                true => self.run.called.instruction,
                false => self.hooks.newest,
            },
        });
    }

    fn apply_deferred_changes(&mut self) {
        let (changes, cpu) = (mem::take(&mut self.run.deferred), &mut *self.guest.cpu);
        if let Some(target) = changes.jump {
            target.restore(cpu);
        }
        let rest = cpu.remaining_in_block();
        cpu.ticks += changes.ticks;
        cpu.run.partial_reps += changes.partial_reps;
        cpu.set_remaining_in_block(rest);
    }

    /// Block hooks rely on coverage mode, which ends blocks at each branch and reports each entry
    /// once. A change discards all code, so it waits until the guest runs.
    fn update_coverage(&mut self) {
        let cpu = &mut *self.guest.cpu;
        let is_on = self.has_coverage || cpu.observers.hooks.has(HookKind::Block);
        cpu.profile_mut().set_coverage(is_on);
        if is_on && cpu.translator.omits_edge_counters == self.has_coverage {
            cpu.translator.omits_edge_counters = !self.has_coverage;
            cpu.flush_code();
        }
    }
}
