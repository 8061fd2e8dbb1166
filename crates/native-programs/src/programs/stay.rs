//! One stay of a program in its stub: entering, serving its page faults, and returning to the
//! translator.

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
        match &stay {
            // It has not run.
            Err(StubError::Refused) => {}
            // After a trespass the guest finds nothing there, and tells the program.
            Ok(_) | Err(StubError::Trespass) => from_stub(user, &context),
            Err(_) => user.registers.rip = NOWHERE,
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
            Ok(Stay::Interrupted) => {}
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
            Stay::Instruction(StubExit::PageFault { .. }) => Need::Page,
            Stay::Instruction(_) | Stay::Ours => Need::Call,
            _ => Need::None,
        };
        let space = self.spaces.last_mut().filter(|space| space.root == root);
        let verdict = space.and_then(|space| {
            let pace = &mut space.pace;
            let way = self.ways.with(space.trapped);
            let verdict = pace.stop(&space.stub, started, need, way)?;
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
        self.hear(cpu)?;
        let Some(space) = self.spaces.last_mut() else {
            return Ok(Stay::Interrupted);
        };
        if !space.refresh(cpu)? {
            self.spaces.pop();
            self.set_stops(cpu);
            return Ok(Stay::Interrupted);
        }
        if is_checked {
            space.protect_all()?;
        }
        // The kernel has served a page fault, and the program comes for the page.
        if let Some((rip, address, error)) = space.awaited.take()
            && rip == context.rip
            && space.fault(cpu, &mut self.files, rip, (address, error))? == Fault::Mapped
        {
            self.counters.faults += 1;
        }
        space.renew_copies(cpu, &self.files)?;
        space.turns = 0;
        space.entered = Instant::now();
        let end = space.entered + due;
        let mut now = space.entered;
        let kicker = cpu.kicker();
        kicker.relay(Arc::clone(&space.interrupter));
        let exit = loop {
            let left = end.saturating_duration_since(now).max(STAY_MIN);
            space.set_traps()?;
            space.pace.enter(&mut space.stub)?;
            let Some(bell) = kicker.listen()? else {
                return Ok(Stay::Interrupted);
            };
            let exit = space.stub.enter_unless(context, left, Some(bell));
            kicker.ignore();
            let exit = exit?;
            now = Instant::now();
            let selectors = space.stub.selectors();
            if selectors != Selectors::default() {
                return Ok(Stay::Segments(exit, selectors));
            }
            match exit {
                StubExit::Time => return Ok(Stay::Interrupted),
                DEBUG => return Ok(Stay::Trapped),
                StubExit::PageFault { address, error } => {
                    match space.fault(cpu, &mut self.files, context.rip, (address, error))? {
                        Fault::Mapped if space.turns > TURNS_MAX => {
                            return Ok(Stay::Returns("code that changes all the time"));
                        }
                        Fault::Mapped => self.counters.faults += 1,
                        Fault::Guest => {
                            space.awaited = Some((context.rip, address, error));
                            break exit;
                        }
                        Fault::Ours => {
                            self.counters.exits += 1;
                            return Ok(Stay::Ours);
                        }
                        Fault::Unmappable => {
                            return Ok(Stay::Returns("pages that a stub cannot have"));
                        }
                    }
                    if now >= end {
                        return Ok(Stay::Interrupted);
                    }
                }
                StubExit::SystemCall | StubExit::Exception { .. } => break exit,
            }
        };
        self.counters.exits += 1;
        Ok(Stay::Instruction(exit))
    }

    /// Takes up what the guest has changed in its page tables, and where it has code.
    fn hear(&mut self, cpu: &mut Cpu) -> Result<(), StubError> {
        let changes = cpu.take_user_changes();
        for space in &mut self.spaces {
            if changes.everything || changes.spaces.contains(&space.root) {
                space.doubt_all();
            }
            for &page in &changes.pages {
                space.doubt(page);
            }
            for &gpa in &changes.code {
                space.protect(gpa)?;
            }
        }
        Ok(())
    }
}

/// Runs the program's code in the present page on our own processor.
fn run_page<P: Platform + NativeTime>(cpu: &mut Cpu, platform: &mut P) -> Option<Exit> {
    let page = |cpu: &Cpu| cpu.registers().rip / 4096;
    let here = page(cpu);
    let mut left = PAGE_STEPS;
    while left > 0 && page(cpu) == here && !platform.is_over() {
        let exit = cpu.step(platform);
        if exit.is_some_and(|exit| exit != Exit::Deadline) {
            return exit;
        }
        left -= 1;
    }
    None
}

/// Why user code has stopped.
enum Stay {
    /// Nothing is to be done for it.
    Interrupted,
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
const PAGE_STEPS: u32 = 1000;
/// How often code may run after a write to its page, or be written after it ran, in one stay: each
/// time takes some 20 us.
const TURNS_MAX: u32 = 64;
