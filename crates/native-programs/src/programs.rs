//! Runs the user code of compute-bound guest programs natively in stub processes. Everything else,
//! notably their system calls and page faults, runs in the emulator.
//!
//! A program goes native after computing for a while, and falls back to the translator if it enters
//! its kernel too often.

mod execute;

use std::time::{Duration, Instant};

use pc_platform::{NativeTime, Platform};
use user_stubs::{OneProcessor, Stub};
use vm_memory::GuestMemoryMmap;
use x86_dbt::{Cpu, Exit, UserContext, UserStops, UserUnfit};

use crate::backoff::{Backoffs, StackPage};
use crate::check::{Checker, Checks};
use crate::cost::CostTracker;
use crate::counters::{Counters, Error};
use crate::files::{MemoryFile, MemoryFiles};
use crate::huge_pages::HugePages;
use crate::profiler::Profiler;
use crate::round_trip;
use crate::space::AddressSpace;

/// Runs guest user code on the host CPU where that is faster than translating it.
#[derive(Debug)]
pub struct NativePrograms {
    files: MemoryFiles,
    /// The number of instructions after which a program goes native.
    after: u64,
    /// The address spaces with a stub, most recently entered last.
    spaces: Vec<AddressSpace>,
    profiler: Profiler,
    backoff: Backoffs,
    counters: Counters,
    /// The cost of entering and leaving a stub.
    round_trip: Duration,
    has_v3: bool,
    affinity: Option<OneProcessor>,
    /// The differential checker, if enabled.
    check: Option<Checker>,
    huge_pages: Option<HugePages>,
}

impl NativePrograms {
    /// Like [`new`](Self::new), for entirely file-backed guest memory. With `gathers_pages`, the
    /// memory is collapsed into huge pages while the guest runs; set it for only one vCPU.
    ///
    /// # Errors
    ///
    /// Fails if the memory is not file-backed, or the host cannot run a stub process.
    pub fn over(
        memory: &GuestMemoryMmap,
        has_v3: bool,
        after: u64,
        gathers_pages: bool,
    ) -> Result<Self, Error> {
        let files = MemoryFile::all_of(memory).ok_or(Error::Memory)?;
        let mut programs = Self::new(files, has_v3, after)?;
        programs.huge_pages = gathers_pages.then(|| HugePages::new(memory, Instant::now()));
        Ok(programs)
    }

    /// Enables native execution in `memory`; only the translator accesses other memory. A program
    /// goes native after `after` instructions, or immediately for 0. `has_v3` is true if the vCPU
    /// has x86-64-v3.
    ///
    /// # Errors
    ///
    /// Fails if there are too many files, or the host cannot run a stub process.
    pub fn new(memory: Vec<MemoryFile>, has_v3: bool, after: u64) -> Result<Self, Error> {
        let files = MemoryFiles::new(memory).ok_or(Error::Memory)?;
        // Starting a stub here also detects an unsupported host early.
        let round_trip = round_trip::measure(&mut Stub::new(&files.all())?)?;
        Ok(Self {
            files,
            after,
            spaces: Vec::new(),
            profiler: Profiler::default(),
            backoff: Backoffs::default(),
            counters: Counters::default(),
            round_trip,
            has_v3,
            affinity: None,
            check: None,
            huge_pages: None,
        })
    }

    /// Statistics on native execution.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Repeats the next `stretches` native runs in the emulator, each from a checkpoint, and
    /// compares the results. This is many times slower, and meant for tests.
    pub fn check(&mut self, stretches: u64) {
        self.check = Some(Checker::new(stretches));
    }

    /// The results of [`check`](Self::check).
    #[must_use]
    pub fn checks(&self) -> Option<&Checks> {
        self.check.as_ref().map(|check| &check.found)
    }

    /// Like [`Cpu::run`], but runs programs natively where profitable.
    pub fn run<P>(&mut self, cpu: &mut Cpu, platform: &mut P, budget: u64) -> Exit
    where
        P: Platform + NativeTime,
    {
        let end = cpu.ticks().saturating_add(budget);
        let started = Instant::now();
        if let Some(huge_pages) = &mut self.huge_pages {
            huge_pages.gather(started);
        }
        self.evict_idle(started);
        self.set_stops(cpu);
        loop {
            if let Some(mut context) = self.user_code(cpu, platform) {
                match self.enter(cpu, platform, &mut context) {
                    Some(exit) => return exit,
                    None if platform.is_over() || started.elapsed() > SLICE => {
                        return Exit::Deadline;
                    }
                    None => continue,
                }
            }
            let left = end.saturating_sub(cpu.ticks());
            if left == 0 {
                return Exit::Deadline;
            }
            let root = cpu.page_table_root();
            let exit = cpu.run(platform, left);
            let profiled = self.profiler.root();
            let (begun, ticks) = (cpu.began_with_user(), cpu.ticks());
            let threshold_factor = profiled.filter(|&profiled| profiled == root);
            let threshold_factor = threshold_factor
                .and_then(|root| self.threshold_factor(root))
                .unwrap_or(1);
            if self
                .profiler
                .count(root, begun, ticks, self.after * threshold_factor)
            {
                self.profiler.end(ticks);
                self.start_native(root);
            }
            if self.profiler.root() != profiled {
                self.set_stops(cpu);
            }
            if exit != Exit::Deadline || !cpu.has_come_to_user() || platform.is_over() {
                self.sample_program(cpu);
                return exit;
            }
        }
    }

    /// The user-mode registers, if the current program should run natively now.
    fn user_code(&mut self, cpu: &mut Cpu, platform: &mut impl NativeTime) -> Option<UserContext> {
        let root = cpu.page_table_root();
        let is_known = self.spaces.iter().any(|space| space.root == root);
        if !is_known && self.after > 0 || platform.is_interrupted() || platform.is_over() {
            return None;
        }
        let context = match cpu.user_context() {
            Ok(context) => context,
            Err(UserUnfit::Busy) => return None,
            Err(reason) => {
                self.count_fallback(&reason.to_string());
                return None;
            }
        };
        let has_stub = is_known || self.is_eligible(cpu) && self.start_native(root);
        if !has_stub {
            return None;
        }
        let at = self.spaces.iter().position(|space| space.root == root)?;
        let space = self.spaces.remove(at);
        self.spaces.push(space);
        Some(context)
    }

    /// Reports the program in which a run ended to the profiler.
    fn sample_program(&mut self, cpu: &mut Cpu) {
        let root = cpu.page_table_root();
        let is_known = self.spaces.iter().any(|space| space.root == root);
        if !is_known && cpu.user_context().is_ok() && self.is_eligible(cpu) {
            self.profiler.observe(root, cpu.ticks());
            self.set_stops(cpu);
        }
    }

    /// Whether the current program is outside its backoff period.
    fn is_eligible(&mut self, cpu: &Cpu) -> bool {
        let root = cpu.page_table_root();
        self.backoff
            .check(root, |linear| cpu.physical_address(linear));
        self.threshold_factor(root).is_some()
    }

    fn threshold_factor(&self, root: u64) -> Option<u64> {
        self.backoff.threshold_factor(root, Instant::now())
    }

    fn start_native(&mut self, root: u64) -> bool {
        if self.affinity.is_none() {
            self.affinity = OneProcessor::here().ok();
        }
        if self.spaces.len() == SPACES_MAX {
            self.spaces.remove(0);
        }
        let cost = CostTracker::new(self.threshold_factor(root) != Some(1));
        match AddressSpace::new(root, &self.files, cost) {
            Ok(space) => self.spaces.push(space),
            Err(error) => {
                self.count_fallback(&error.to_string());
                self.backoff.add(root, None, Instant::now());
                return false;
            }
        }
        self.counters.programs += 1;
        true
    }

    /// Moves the current program back to the translator, and starts its backoff.
    fn fall_back(&mut self, cpu: &mut Cpu, reason: &str) {
        self.count_fallback(reason);
        if let Some(space) = self.spaces.pop() {
            let linear = cpu.registers().gpr[RSP];
            let stack = cpu.physical_address(linear);
            let stack = stack.map(|gpa| StackPage { linear, gpa });
            self.backoff.add(space.root, stack, Instant::now());
        }
        self.set_stops(cpu);
    }

    fn count_fallback(&mut self, reason: &str) {
        *self.counters.returns.entry(reason.to_owned()).or_default() += 1;
    }

    /// Terminates idle stubs, whose programs may have exited.
    fn evict_idle(&mut self, now: Instant) {
        self.spaces
            .retain(|space| now.duration_since(space.entered) < IDLE);
    }

    /// Terminates all stubs. Call when the guest is replaced or restored to an earlier state.
    pub fn forget_all(&mut self) {
        self.spaces.clear();
        self.backoff = Backoffs::default();
        self.profiler = Profiler::default();
    }

    fn set_stops(&mut self, cpu: &mut Cpu) {
        if self.spaces.is_empty() {
            self.affinity = None;
        }
        let roots = self.spaces.iter().map(|space| space.root);
        let roots: Vec<_> = roots.chain(self.profiler.root()).collect();
        cpu.set_user_stops(match self.after {
            0 => UserStops::Always,
            _ if roots.is_empty() => UserStops::Never,
            _ => UserStops::In(roots),
        });
    }
}

const RSP: usize = 4;
/// The time limit of `run` for native code, which does not consume the instruction budget.
const SLICE: Duration = Duration::from_millis(2);
/// The maximum number of concurrent stubs.
const SPACES_MAX: usize = 8;
const IDLE: Duration = Duration::from_secs(1);
