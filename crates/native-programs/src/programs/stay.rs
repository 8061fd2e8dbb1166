//! One stay of a program in its stub: entering, serving its page faults, and returning to the
//! translator.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pc_platform::{NativeTime, Platform};
use user_stubs::{Context, Exit as StubExit, Selectors, StubError};
use x86_dbt::{Cpu, Exit, UserContext, UserUnfit};

use super::NativePrograms;
use crate::context::{from_stub, in_order, to_stub};
use crate::pace::{Need, Verdict};
use crate::space::Fault;

impl NativePrograms {
    /// Runs user code of the last space until our own processor is needed, and what it is needed
    /// for; why the run ends, if it does.
    pub(super) fn enter<P>(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut P,
        user: &mut UserContext,
    ) -> Option<Exit>
    where
        P: Platform + NativeTime,
    {
        let root = cpu.page_table_root();
        debug_assert!(self.spaces.last().is_some_and(|space| space.root == root));
        let mut context = to_stub(user);
        let check = self.check.as_mut();
        let checked = check.and_then(|check| check.begin(cpu, user));
        let due = platform.time_left().unwrap_or(STAY);
        let entered = Instant::now();
        let due = match checked {
            // It should come to its own end.
            Some(_) => CHECKED_STAY,
            None => due.clamp(STAY_MIN, STAY),
        };
        cpu.enter_user();
        let stay = self.stay(cpu, due, checked.is_some(), &mut context);
        cpu.leave_user();
        let passed = entered.elapsed();
        self.counters.time += passed;
        // Also after an error: the program may have run and written to memory before it.
        from_stub(user, &context);
        if self
            .spaces
            .last()
            .is_some_and(|space| space.stub.has_lost_registers())
        {
            user.registers.rip = NOWHERE;
            // The guest can only report a segmentation fault, which hides the cause.
            let _ = writeln!(io::stderr(), "{KILLED}");
        }
        if let Ok(Stay::Segments(_, selectors)) = stay {
            user.selectors = in_order(selectors);
        }
        cpu.set_user_context(user);
        if let (Some(check), Some(start)) = (&mut self.check, checked) {
            match &stay {
                Ok(Stay::Instruction(exit)) => check.compare(cpu, &start, *exit),
                _ => check.give_up(cpu, &start),
            }
        }
        // Only now, as devices write to memory.
        platform.pass(passed);
        match stay {
            Ok(Stay::Interrupted | Stay::CodeWritten) => {}
            Ok(Stay::Trapped) => cpu.trap_after_step(),
            Ok(Stay::Instruction(_)) => {
                let exit = cpu.step(platform);
                return exit.filter(|exit| *exit != Exit::Deadline);
            }
            Ok(Stay::Ours) => return run_page(cpu, platform),
            Ok(Stay::Segments(exit, _)) => {
                if exit == DEBUG {
                    cpu.trap_after_step();
                }
                self.give_back(cpu, &UserUnfit::Segments.to_string());
            }
            Ok(Stay::Returns(reason)) => self.give_back(cpu, reason),
            Err(error) => self.give_back(cpu, &error.to_string()),
        }
        None
    }

    /// Runs user code until it needs more than pages, or for as long as until something is `due`,
    /// and judges now and then whether that pays.
    fn stay(
        &mut self,
        cpu: &mut Cpu,
        due: Duration,
        is_checked: bool,
        context: &mut Context,
    ) -> Result<Stay, StubError> {
        if self.after == 0 {
            return self.serve(cpu, due, is_checked, context);
        }
        let root = cpu.page_table_root();
        let space = self.spaces.last_mut();
        let started = space.and_then(|space| space.pace.start(&space.stub));
        let stay = self.serve(cpu, due, is_checked, context)?;
        let need = match stay {
            Stay::Instruction(StubExit::PageFault { .. }) | Stay::CodeWritten => Need::Page,
            Stay::Instruction(_) | Stay::Ours => Need::Call,
            _ => Need::None,
        };
        let space = self.spaces.last_mut().filter(|space| space.root == root);
        let verdict = space.and_then(|space| {
            let pace = &mut space.pace;
            let verdict = pace.stop(&space.stub, started, need, self.way)?;
            Some((verdict, space.began.elapsed()))
        });
        match verdict {
            Some((Verdict::Costs, _)) => {
                return Ok(Stay::Returns("a kernel that is needed too often"));
            }
            Some((Verdict::Pays, direct)) => self.rests.pays(root, direct),
            None => {}
        }
        Ok(stay)
    }

    /// Has the last space's code run, and maps pages for it.
    fn serve(
        &mut self,
        cpu: &mut Cpu,
        due: Duration,
        is_checked: bool,
        context: &mut Context,
    ) -> Result<Stay, StubError> {
        if !self.synchronize(cpu)? {
            return Ok(Stay::Interrupted);
        }
        let space = self.spaces.last_mut().expect(CURRENT);
        if is_checked {
            space.protect_all()?;
        }
        space.entered = Instant::now();
        let end = space.entered + due;
        if space.is_translated(context.rip) {
            return Ok(Stay::Ours);
        }
        // The kernel has served a page fault, and the program comes for the page.
        if let Some((rip, address, error)) = space.awaited.take()
            && rip == context.rip
            && space.fault(cpu, &self.files, rip, (address, error))? == Fault::Mapped
        {
            self.counters.faults += 1;
        }
        cpu.kicker().relay(Arc::clone(&space.interrupter));
        // Each fault may change which pages have code.
        while self.synchronize(cpu)? {
            if let Some(stay) = self.run_stub(cpu, end, context)? {
                self.counters.exits += u64::from(matches!(stay, Stay::Instruction(_) | Stay::Ours));
                return Ok(stay);
            }
            self.counters.faults += 1;
            if Instant::now() >= end {
                break;
            }
        }
        Ok(Stay::Interrupted)
    }

    /// Enters the last space's stub once; `None` if it only needed a page mapped.
    fn run_stub(
        &mut self,
        cpu: &mut Cpu,
        end: Instant,
        context: &mut Context,
    ) -> Result<Option<Stay>, StubError> {
        let space = self.spaces.last_mut().expect(CURRENT);
        let left = end.saturating_duration_since(Instant::now()).max(STAY_MIN);
        space.pace.enter(&mut space.stub)?;
        let kicker = cpu.kicker();
        let Some(bell) = kicker.listen()? else {
            return Ok(Some(Stay::Interrupted));
        };
        let exit = space.stub.enter_unless(context, left, Some(bell));
        kicker.ignore();
        let exit = exit?;
        let selectors = space.stub.selectors();
        // They would silently lose their values. The translator raises #UD at their next use.
        let has_absent_registers =
            space.stub.has_used_avx512() || !self.has_v3 && context.ymm_upper != [[0; 2]; 16];
        Ok(Some(match exit {
            _ if selectors != Selectors::default() => Stay::Segments(exit, selectors),
            DEBUG => Stay::Trapped,
            _ if has_absent_registers => Stay::Returns("vector registers that the guest lacks"),
            StubExit::Time => Stay::Interrupted,
            StubExit::SystemCall | StubExit::Exception { .. } => Stay::Instruction(exit),
            StubExit::PageFault { address, error } => {
                match space.fault(cpu, &self.files, context.rip, (address, error))? {
                    Fault::Mapped => return Ok(None),
                    Fault::CodeWritten => Stay::CodeWritten,
                    Fault::Guest => {
                        space.awaited = Some((context.rip, address, error));
                        Stay::Instruction(exit)
                    }
                    Fault::Ours => Stay::Ours,
                    Fault::Unmappable => Stay::Returns("pages that a stub cannot have"),
                }
            }
        }))
    }

    /// Applies changes of page tables and code to all spaces; returns whether the last one remains.
    fn synchronize(&mut self, cpu: &mut Cpu) -> Result<bool, StubError> {
        let (changes, written) = (cpu.take_user_changes(), cpu.take_written_code());
        let root = cpu.page_table_root();
        // A waiting program loses nothing with its stub.
        self.spaces
            .retain_mut(|space| space.root == root || space.apply(&changes, &written).is_ok());
        let space = self.spaces.last_mut().expect(CURRENT);
        space.apply(&changes, &written)?;
        let remains = space.refresh(cpu)?;
        if !remains {
            self.spaces.pop();
            self.set_stops(cpu);
        }
        Ok(remains)
    }
}

/// Runs the program's code in the present page on our own processor.
fn run_page<P: Platform + NativeTime>(cpu: &mut Cpu, platform: &mut P) -> Option<Exit> {
    let page = |cpu: &Cpu| cpu.registers().rip / 4096;
    let here = page(cpu);
    for _ in 0..PAGE_STEPS {
        let exit = cpu.step(platform).filter(|exit| *exit != Exit::Deadline);
        if exit.is_some() || page(cpu) != here || platform.is_over() {
            return exit;
        }
    }
    // A loop, for which single steps are too slow.
    Some(cpu.run(platform, LOOP_BUDGET)).filter(|exit| *exit != Exit::Deadline)
}

/// Why user code has stopped.
enum Stay {
    /// Nothing is to be done for it.
    Interrupted,
    /// It writes to a page with code, which costs as much as a page fault of the guest.
    CodeWritten,
    /// It was single-stepped.
    Trapped,
    /// Its next instruction is one for our own processor.
    Instruction(StubExit),
    /// What it has in this page is for our own processor.
    Ours,
    /// It has loaded segments, those of 32-bit code for instance, which stubs do not keep.
    Segments(StubExit, Selectors),
    /// It is to run here from now on, and why.
    Returns(&'static str),
}

const DEBUG: StubExit = StubExit::Exception { vector: 1 };
/// No program can have code here: who comes here is killed by its kernel.
const NOWHERE: u64 = 1 << 47;
/// How long user code runs at most before others are looked after, and at least.
const STAY: Duration = Duration::from_millis(4);
const STAY_MIN: Duration = Duration::from_micros(50);
const CHECKED_STAY: Duration = Duration::from_secs(1);
/// Instructions that run here at once of a page that a stub may not run: reading a clock takes some
/// 60.
const PAGE_STEPS: u32 = 200;
/// Instructions that are translated at once if a program stays in such a page for longer.
const LOOP_BUDGET: u64 = 200_000;
const CURRENT: &str = "the current program has the last space";
const KILLED: &str = "softmetal: the host process `user-stub` ended while it ran a guest program, \
    so that program crashes; check the host's memory limit, or turn native execution off";
