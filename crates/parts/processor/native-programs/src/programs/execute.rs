//! One native run: enters the stub, handles its page faults, and returns to the emulator.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::stubs::{Context, Exit as StubExit, Selectors, StubError};
use x86_dbt::internal::native::{UserContext, UserUnfit};
use x86_dbt::{Cpu, ExitReason};

use super::{NativePlatform, NativePrograms};
use crate::context::{from_stub, selectors_to_array, to_stub};
use crate::cost::StopCause;
use crate::host_clock::{HostClock, Scale};
use crate::space::FaultOutcome;

impl NativePrograms {
    /// Runs the current program natively until it needs the emulator, then handles that stop.
    /// Returns an exit if the caller's run must end.
    pub(super) fn enter(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut dyn NativePlatform,
        user: &mut UserContext,
    ) -> Option<ExitReason> {
        let root = cpu.mmu().page_table_root();
        debug_assert!(self.spaces.last().is_some_and(|space| space.root == root));
        let mut context = to_stub(user);
        let check = self.check.as_mut();
        let checked = check.and_then(|check| check.begin_run(cpu, user));
        let due = platform.time_left().unwrap_or(RUN_MAX);
        let entered = Instant::now();
        let due = match checked {
            // Give a checked run a long time limit, so that it reaches a reproducible stop instead
            // of timing out.
            Some(_) => CHECKED_RUN_MAX,
            None => due.clamp(RUN_MIN, RUN_MAX),
        };
        let clock = self.tsc_scale().map(|scale| (scale, scale.now()));
        cpu.native_mut().enter();
        let stop = self
            .set_clock(cpu, platform, clock)
            .and_then(|()| self.run_measured(cpu, due, checked.is_some(), &mut context));
        cpu.native_mut().leave();
        // The guest's clock must advance past any time that the program may have read.
        let read = clock.map_or(0, |(scale, start)| scale.now().saturating_sub(start));
        let passed = entered.elapsed().max(Duration::from_nanos(read));
        self.counters.time += passed;
        // With cold caches, entering and leaving the stub alone takes twice `round_trip`, so a run
        // below this limit has done almost no work.
        let is_short = passed < self.round_trip * 5 / 2;
        if matches!(stop, Ok(NativeStop::Instruction(_) | NativeStop::Masked)) {
            self.bursts.ran_natively(is_short);
        }
        // Do this even after an error, since the program may already have run and written to
        // memory.
        from_stub(user, &context);
        if self
            .spaces
            .last()
            .is_some_and(|space| space.stub.has_lost_registers())
        {
            user.registers.rip = NON_CANONICAL_RIP;
            // Log the real cause, because the guest will only report a segmentation fault.
            log::error!("{KILLED}");
        }
        if let Ok(NativeStop::Segments(_, selectors)) = stop {
            user.selectors = selectors_to_array(selectors);
        }
        cpu.native_mut().set_context(user);
        if let (Some(check), Some(start)) = (&mut self.check, checked) {
            match &stop {
                Ok(NativeStop::Instruction(exit)) => check.compare(cpu, &start, *exit),
                _ => check.skip_run(cpu, &start),
            }
        }
        // Advance device time only after the comparison, since devices write to memory.
        platform.pass(passed);
        match stop {
            Ok(NativeStop::Interrupted | NativeStop::CodeWritten) => {}
            Ok(NativeStop::Trapped) => cpu.native_mut().trap_after_step(),
            Ok(NativeStop::Instruction(_)) => return step(cpu, platform),
            Ok(NativeStop::Masked) => return self.emulate_masked_instructions(cpu, platform),
            Ok(NativeStop::Translate) => return self.translate_page(cpu, platform, is_short),
            Ok(NativeStop::Segments(exit, _)) => {
                if exit == DEBUG {
                    cpu.native_mut().trap_after_step();
                }
                self.fall_back(cpu, &UserUnfit::Segments.to_string());
            }
            Ok(NativeStop::Unprofitable(cause)) => self.pause(cpu, cause),
            Ok(NativeStop::FallBack(reason)) => self.fall_back(cpu, reason),
            Err(error) => self.fall_back(cpu, &error.to_string()),
        }
        None
    }

    fn tsc_scale(&mut self) -> Option<Scale> {
        self.clock.as_mut().and_then(HostClock::scale)
    }

    /// Synchronizes the native clock trampolines with the guest's time.
    fn set_clock(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut dyn NativePlatform,
        clock: Option<(Scale, u64)>,
    ) -> Result<(), StubError> {
        let space = self.spaces.last_mut().expect(CURRENT);
        let Some((scale, now)) = clock.filter(|_| space.has_clock_patch()) else {
            return Ok(());
        };
        let guest = cpu.native_mut().tsc(platform);
        space.set_clock(cpu, guest, scale, now)
    }

    /// Runs a page that cannot run natively, and also its callers while it is entered often.
    fn translate_page(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut dyn NativePlatform,
        is_short: bool,
    ) -> Option<ExitReason> {
        let space = self.spaces.last_mut().expect(CURRENT);
        // With masks, a page is masked again after a number of stops, which this would delay.
        if self.after > 0
            && !self.can_mask
            && let Some(budget) = space.page_budget.after_native_run(is_short)
        {
            return exit_for_caller(cpu.resume(platform, budget), cpu);
        }
        run_page(cpu, platform)
    }

    /// Emulates one instruction, and the masked ones that follow it.
    fn emulate_masked_instructions(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut dyn NativePlatform,
    ) -> Option<ExitReason> {
        let has_clock = self.tsc_scale().is_some();
        let space = self.spaces.last_mut().expect(CURRENT);
        for _ in 0..STEP_BUDGET {
            if has_clock && let Err(error) = space.patch_clock(cpu, cpu.registers().rip) {
                self.fall_back(cpu, &error.to_string());
                return None;
            }
            let exit = step(cpu, platform);
            if exit.is_some() || !space.is_masked(cpu.registers().rip) || platform.is_over() {
                return exit;
            }
        }
        None
    }

    /// Like [`Self::run_until_stop`], but also measures whether native execution is profitable.
    fn run_measured(
        &mut self,
        cpu: &mut Cpu,
        due: Duration,
        is_checked: bool,
        context: &mut Context,
    ) -> Result<NativeStop, StubError> {
        let stop = self.run_until_stop(cpu, due, is_checked, context)?;
        let root = cpu.mmu().page_table_root();
        let Some(space) = self.spaces.last_mut().filter(|space| space.root == root) else {
            return Ok(stop);
        };
        self.backoff
            .record_native_time(root, space.entered - space.began);
        let cause = match stop {
            NativeStop::Instruction(StubExit::Exception { .. })
            | NativeStop::Translate
            | NativeStop::Masked
            | NativeStop::CodeWritten => StopCause::Emulation,
            NativeStop::Instruction(_) => StopCause::Kernel,
            _ => return Ok(stop),
        };
        space.count_stop(context.rip)?;
        if space.cost.needs_cpu_time()
            && let Ok(time) = space.stub.processor_time()
        {
            space.cost.limit_gain(time);
        }
        let loss = space.cost.record_stop(cause).filter(|_| self.after > 0);
        Ok(loss.map_or(stop, NativeStop::Unprofitable))
    }

    /// Runs the current stub for at most `due`, mapping pages on demand.
    fn run_until_stop(
        &mut self,
        cpu: &mut Cpu,
        due: Duration,
        is_checked: bool,
        context: &mut Context,
    ) -> Result<NativeStop, StubError> {
        if !self.synchronize_stubs(cpu)? {
            return Ok(NativeStop::Interrupted);
        }
        let space = self.spaces.last_mut().expect(CURRENT);
        space.unmap_stale_copies(cpu)?;
        if is_checked {
            space.unmap_writable_pages()?;
        }
        space.entered = Instant::now();
        let end = space.entered + due;
        if space.is_translated(context.rip) {
            return Ok(NativeStop::Translate);
        }
        // If the guest kernel has just handled a page fault for this instruction, map the page now
        // to avoid a second fault.
        if let Some((rip, address, error)) = space.awaited.take()
            && rip == context.rip
            && space.handle_fault(cpu, &self.files, &mut self.scans, rip, (address, error))?
                == FaultOutcome::Mapped
        {
            self.counters.faults += 1;
        }
        cpu.kicker().relay(Arc::clone(&space.interrupter));
        // Synchronize before every stub entry, because handling a fault may change which pages
        // contain code.
        while self.synchronize_stubs(cpu)? {
            if let Some(stop) = self.run_stub(cpu, end, context)? {
                self.counters.exits += u64::from(matches!(
                    stop,
                    NativeStop::Instruction(_) | NativeStop::Translate | NativeStop::Masked
                ));
                return Ok(stop);
            }
            self.counters.faults += 1;
            if Instant::now() >= end {
                break;
            }
        }
        Ok(NativeStop::Interrupted)
    }

    /// Enters the current stub once; `None` if it only needed a page mapped.
    fn run_stub(
        &mut self,
        cpu: &mut Cpu,
        end: Instant,
        context: &mut Context,
    ) -> Result<Option<NativeStop>, StubError> {
        let space = self.spaces.last_mut().expect(CURRENT);
        let entered = Instant::now();
        let left = end.saturating_duration_since(entered).max(RUN_MIN);
        let kicker = cpu.kicker();
        // Do not enter the stub if a kick is already pending. Later kicks interrupt the stub
        // through the relay that `run_until_stop` has registered.
        if kicker.listen()?.is_none() {
            return Ok(Some(NativeStop::Interrupted));
        }
        let exit = space.stub.enter(context, left);
        space.cost.record_run_time(entered.elapsed());
        kicker.ignore();
        context.rip = space.guest_rip(context.rip);
        let exit = exit?;
        let selectors = space.stub.selectors();
        // Check for registers that the guest's CPU lacks, whose values would be silently lost. The
        // translator raises #UD at their next use.
        let has_absent_registers =
            space.stub.has_used_avx512() || !self.has_v3 && context.ymm_upper != [[0; 2]; 16];
        Ok(Some(match exit {
            _ if selectors != Selectors::default() => NativeStop::Segments(exit, selectors),
            DEBUG => NativeStop::Trapped,
            _ if has_absent_registers => {
                NativeStop::FallBack("vector registers that the guest lacks")
            }
            StubExit::Time => NativeStop::Interrupted,
            StubExit::Exception { .. } if space.is_masked(context.rip) => NativeStop::Masked,
            StubExit::SystemCall | StubExit::Exception { .. } => NativeStop::Instruction(exit),
            StubExit::PageFault { address, error } => {
                let fault = (address, error);
                match space.handle_fault(cpu, &self.files, &mut self.scans, context.rip, fault)? {
                    FaultOutcome::Mapped => return Ok(None),
                    FaultOutcome::CodeWritten => NativeStop::CodeWritten,
                    FaultOutcome::Guest => {
                        space.awaited = Some((context.rip, address, error));
                        NativeStop::Instruction(exit)
                    }
                    FaultOutcome::Translate => NativeStop::Translate,
                    FaultOutcome::ReadOfMasked => NativeStop::Masked,
                    FaultOutcome::Unmappable => {
                        NativeStop::FallBack("pages that a stub cannot have")
                    }
                }
            }
        }))
    }

    /// Applies page-table and code changes to all stubs. Returns `false` if the current program has
    /// exited.
    fn synchronize_stubs(&mut self, cpu: &mut Cpu) -> Result<bool, StubError> {
        let (changes, written) = (
            cpu.native_mut().take_changes(),
            cpu.native_mut().take_written_code(),
        );
        let root = cpu.mmu().page_table_root();
        // An inactive stub holds no guest state, so it can be dropped on error.
        self.spaces.retain_mut(|space| {
            space.root == root || space.apply_invalidations(&changes, &written).is_ok()
        });
        let space = self.spaces.last_mut().expect(CURRENT);
        space.apply_invalidations(&changes, &written)?;
        let remains = space.unmap_changed_pages(cpu)?;
        if !remains {
            self.spaces.pop();
            self.update_user_stops(cpu);
        }
        Ok(remains)
    }
}

/// Emulates the program until it leaves the current code page, within an instruction limit.
fn run_page(cpu: &mut Cpu, platform: &mut dyn NativePlatform) -> Option<ExitReason> {
    let page = |cpu: &Cpu| cpu.registers().rip / 4096;
    let here = page(cpu);
    for _ in 0..PAGE_STEPS {
        let exit = exit_for_caller(cpu.resume(platform, STEP_BUDGET), cpu);
        if exit.is_some() || page(cpu) != here || platform.is_over() {
            return exit;
        }
    }
    // The program is still in the page, so it is probably in a loop. Give the translator a larger
    // budget, since short runs would be too slow.
    exit_for_caller(cpu.resume(platform, LOOP_BUDGET), cpu)
}

fn step(cpu: &mut Cpu, platform: &mut dyn NativePlatform) -> Option<ExitReason> {
    exit_for_caller(cpu.debug_mut().step(platform)?, cpu)
}

/// Returns the first exit, among `first` and the CPU's pending exits, that the caller must handle.
/// Deadlines, pauses and returns to user mode are skipped.
fn exit_for_caller(first: ExitReason, cpu: &mut Cpu) -> Option<ExitReason> {
    std::iter::once(first)
        .chain(cpu.pending_exits())
        .find(|exit| {
            !matches!(
                exit,
                ExitReason::Deadline | ExitReason::Pause | ExitReason::UserMode
            )
        })
}

/// Why user code has stopped.
enum NativeStop {
    /// A timeout or kick, which needs no handling.
    Interrupted,
    /// The program wrote to a code page. This counts as a stop, because it costs as much as a guest
    /// page fault.
    CodeWritten,
    /// A single-step trap.
    Trapped,
    /// The next instruction must be emulated.
    Instruction(StubExit),
    /// The next instruction is masked, or reads a masked page.
    Masked,
    /// The code in the current page must be emulated.
    Translate,
    /// The program loaded segments that stubs do not preserve, such as those of 32-bit code.
    Segments(StubExit, Selectors),
    /// The program stops too often.
    Unprofitable(StopCause),
    /// The program must fall back to the translator, for the given reason.
    FallBack(&'static str),
}

const DEBUG: StubExit = StubExit::Exception { vector: 1 };
/// A non-canonical address. Resuming there faults, which makes the guest kernel kill the program.
const NON_CANONICAL_RIP: u64 = 1 << 47;
/// The upper and lower bounds of a native run's time limit.
const RUN_MAX: Duration = Duration::from_millis(4);
const RUN_MIN: Duration = Duration::from_micros(50);
const CHECKED_RUN_MAX: Duration = Duration::from_secs(1);
/// A page that cannot run natively is first emulated in up to `PAGE_STEPS` short runs of
/// `STEP_BUDGET` instructions each. For comparison, reading a clock takes about 60 instructions.
const PAGE_STEPS: u32 = 4;
const STEP_BUDGET: u64 = 80;
/// The translator's instruction budget if the program is still in the page after [`PAGE_STEPS`]
/// short runs.
const LOOP_BUDGET: u64 = 200_000;
const CURRENT: &str = "the current program has the last space";
const KILLED: &str = "the host process `user-stub` ended while it ran a guest program, \
    so that program crashes; check the host's memory limit, or turn native execution off";
