//! Runs the user code of compute-bound guest programs natively in stub processes. Everything else,
//! notably their system calls and page faults, runs in the emulator.
//!
//! A program goes native after computing for a while, and falls back to the translator if it enters
//! its kernel too often. It keeps its stub meanwhile, so it can switch for each phase of its work.

mod execute;

use std::time::{Duration, Instant};

use crate::stubs::OneProcessor;
use pc_platform::{NativeTime, Platform};
use vm_memory::GuestMemoryMmap;
use x86_dbt::internal::native::{UserContext, UserStops, UserUnfit};
use x86_dbt::{Cpu, ExitReason};

use crate::backoff::{Backoffs, StackPage};
use crate::bursts::{self, Bursts};
use crate::check::{Checker, Checks};
use crate::cost::{CostTracker, StopCause};
use crate::counters::{Counters, Error};
use crate::files::{MemoryFile, MemoryFiles};
use crate::host_clock::HostClock;
use crate::huge_pages::HugePages;
use crate::profiler::{Profiler, Sample};
use crate::round_trip;
use crate::scans::Scans;
use crate::space::{AddressSpace, new_stub};

/// Runs guest user code on the host CPU where that is faster than translating it.
#[derive(Debug)]
pub struct NativePrograms {
    files: MemoryFiles,
    /// The number of instructions after which a program goes native.
    after: u64,
    /// The address spaces with a stub, most recently entered last.
    spaces: Vec<AddressSpace>,
    scans: Scans,
    profiler: Profiler,
    backoff: Backoffs,
    bursts: Bursts,
    counters: Counters,
    /// The cost of entering and leaving a stub.
    round_trip: Duration,
    has_v3: bool,
    /// Whether the host has execute-only pages.
    can_mask: bool,
    /// The host clock, if programs may read the time without leaving their stub.
    clock: Option<HostClock>,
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

    /// Enables native execution of code in `memory`. Any other guest memory is accessed only by the
    /// translator. A program switches to native execution after `after` instructions, or
    /// immediately if `after` is 0. `has_v3` is true if the vCPU supports x86-64-v3.
    ///
    /// # Errors
    ///
    /// Fails if there are too many files, or the host cannot run a stub process.
    pub fn new(memory: Vec<MemoryFile>, has_v3: bool, after: u64) -> Result<Self, Error> {
        let files = MemoryFiles::new(memory).ok_or(Error::Memory)?;
        // Starting a stub here also detects an unsupported host early.
        let affinity = OneProcessor::here();
        let (mut stub, masked) = new_stub(&files, true)?;
        let round_trip = round_trip::measure(&mut stub)?;
        let can_mask = masked.is_some_and(|masked| masked.probe_execute_only(&mut stub));
        drop(affinity);
        Ok(Self {
            files,
            after,
            spaces: Vec::new(),
            scans: Scans::default(),
            profiler: Profiler::default(),
            backoff: Backoffs::default(),
            bursts: Bursts::default(),
            counters: Counters::default(),
            round_trip,
            has_v3,
            can_mask,
            clock: None,
            affinity: None,
            check: None,
            huge_pages: None,
        })
    }

    /// Lets programs read the time without a stop, if the host has protection keys.
    ///
    /// The VM must have one vCPU, and a time-stamp counter of 1 GHz that [`NativeTime::pass`]
    /// advances. Otherwise the guest's time could go backwards.
    #[must_use]
    pub fn with_native_clock(mut self) -> Self {
        self.clock = is_x86_feature_detected!("bmi2").then(HostClock::new);
        self
    }

    /// Takes ownership of guest memory that is loaded from a snapshot on demand. The VM must have
    /// only one vCPU, and this must be called before it runs.
    pub fn set_lazy_memory(&mut self, memory: crate::LazyMemory) {
        self.files.lazy = Some(memory.into());
    }

    /// Loads all remaining on-demand memory, so that the memory's files are complete.
    pub fn load_lazy_memory(&mut self) {
        if let Some(lazy) = self.files.lazy.take() {
            lazy.into_inner().share_all();
        }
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
        // Disable the native clock, because the emulated rerun would read a different time.
        self.clock = None;
        self.spaces.retain(|space| !space.has_clock_patch());
    }

    /// The results of [`check`](Self::check).
    #[must_use]
    pub fn checks(&self) -> Option<&Checks> {
        self.check.as_ref().map(|check| &check.found)
    }

    /// Like [`Cpu::resume`], but runs programs natively where profitable. Such runs never repeat
    /// exactly, so this also turns on
    /// [`set_speculative_walks`](x86_dbt::internal::mmu::Mmu::set_speculative_walks).
    pub fn resume<P>(&mut self, cpu: &mut Cpu, platform: &mut P, budget: u64) -> ExitReason
    where
        P: Platform + NativeTime,
    {
        self.run_on(cpu, platform, budget)
    }

    /// Not generic, so that it is compiled once, with this crate's optimization level.
    fn run_on(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut dyn NativePlatform,
        budget: u64,
    ) -> ExitReason {
        if let Some(exit) = cpu.pending_exits().next() {
            return exit;
        }
        let end = cpu.ticks().saturating_add(budget);
        let started = Instant::now();
        if let Some(lazy) = &mut self.files.lazy {
            lazy.get_mut().share_next(started);
        }
        if let Some(huge_pages) = &mut self.huge_pages {
            huge_pages.gather(started);
        }
        self.evict_idle(started);
        cpu.mmu_mut().set_speculative_walks(true);
        self.update_user_stops(cpu);
        let mut has_returned = false;
        loop {
            if std::mem::take(&mut has_returned) && self.is_in_burst(cpu) {
                let exit = cpu.resume(
                    platform,
                    bursts::BUDGET.min(end.saturating_sub(cpu.ticks())),
                );
                self.bursts
                    .ran_translated(cpu.native().initial_user_instructions().1);
                has_returned = exit == ExitReason::UserMode;
                if !has_returned && exit != ExitReason::Deadline
                    || cpu.ticks() >= end
                    || platform.is_over()
                {
                    return exit;
                }
                continue;
            }
            if let Some(mut context) = self.prepare_native_run(cpu, platform) {
                match self.enter(cpu, platform, &mut context) {
                    Some(exit) => return exit,
                    None if platform.is_over() || started.elapsed() > SLICE => {
                        return ExitReason::Deadline;
                    }
                    None => continue,
                }
            }
            let left = end.saturating_sub(cpu.ticks());
            if left == 0 {
                return ExitReason::Deadline;
            }
            let exit = self.run_translated(cpu, platform, left);
            if exit != ExitReason::UserMode || cpu.ticks() >= end || platform.is_over() {
                self.sample_program(cpu);
                return exit;
            }
            has_returned = true;
        }
    }

    /// Whether the kernel has just returned to a native program that is predicted to enter the
    /// kernel again soon.
    fn is_in_burst(&mut self, cpu: &Cpu) -> bool {
        let (root, registers) = (cpu.mmu().page_table_root(), cpu.registers());
        self.after > 0
            && self.native_roots().any(|native| native == root)
            && self.bursts.predict_burst(registers.rip, registers.gpr[RSP])
    }

    /// Runs the translator, and measures the current program if it is profiled.
    fn run_translated(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut dyn Platform,
        budget: u64,
    ) -> ExitReason {
        let root = cpu.mmu().page_table_root();
        if self.profiler.root() != Some(root) {
            return cpu.resume(platform, budget);
        }
        let (started, first) = (Instant::now(), cpu.ticks());
        let exit = cpu.resume(platform, budget);
        let sample = Sample {
            user: cpu.native().initial_user_instructions(),
            instructions: cpu.ticks() - first,
            time: started.elapsed(),
        };
        let paused = self.spaces.iter_mut().find(|space| space.root == root);
        let factor = self.backoff.threshold_factor(root, started).unwrap_or(1);
        let threshold = paused
            .as_ref()
            .map_or_else(|| self.after.saturating_mul(factor), |_| 0);
        if self
            .profiler
            .record_sample(sample, cpu.ticks(), threshold, self.round_trip)
        {
            match paused {
                Some(space) => space.resume(),
                None => _ = self.start_native(root),
            }
        }
        if self.profiler.root().is_none() {
            self.update_user_stops(cpu);
        }
        exit
    }

    /// The page-table roots of the programs that run natively.
    fn native_roots(&self) -> impl Iterator<Item = u64> {
        self.spaces
            .iter()
            .filter(|space| !space.is_paused)
            .map(|space| space.root)
    }

    /// The user-mode registers, if the current program should run natively now.
    fn prepare_native_run(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut dyn NativeTime,
    ) -> Option<UserContext> {
        let root = cpu.mmu().page_table_root();
        let is_known = self.native_roots().any(|native| native == root);
        if !is_known && self.after > 0 || platform.is_interrupted() || platform.is_over() {
            return None;
        }
        let context = match cpu.native().context() {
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
        let root = cpu.mmu().page_table_root();
        let is_known = self.native_roots().any(|native| native == root);
        if !is_known && cpu.native().context().is_ok() && self.is_eligible(cpu) {
            self.profiler.observe_program(root, cpu.ticks());
            self.update_user_stops(cpu);
        }
    }

    /// Whether the current program is outside its backoff period.
    fn is_eligible(&mut self, cpu: &Cpu) -> bool {
        let root = cpu.mmu().page_table_root();
        self.backoff
            .clear_if_root_reused(root, |linear| cpu.physical_address(linear));
        self.backoff
            .threshold_factor(root, Instant::now())
            .is_some()
    }

    fn start_native(&mut self, root: u64) -> bool {
        if self.affinity.is_none() {
            self.affinity = OneProcessor::here().ok();
        }
        if self.spaces.len() == SPACES_MAX {
            self.spaces.remove(0);
        }
        let cost = CostTracker::new(self.round_trip);
        match AddressSpace::new(root, &self.files, cost, self.can_mask) {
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
        self.spaces.pop();
        self.start_backoff(cpu);
        self.update_user_stops(cpu);
    }

    /// Moves the current program to the translator, but keeps its stub.
    fn pause(&mut self, cpu: &mut Cpu, cause: StopCause) {
        if let Some(space) = self.spaces.last_mut() {
            space.is_paused = true;
        }
        match cause {
            StopCause::Kernel => self.count_fallback("a kernel that is needed too often"),
            StopCause::Emulation => {
                self.count_fallback("instructions that are emulated too often");
                self.start_backoff(cpu);
            }
        }
        self.update_user_stops(cpu);
    }

    fn start_backoff(&mut self, cpu: &Cpu) {
        let linear = cpu.registers().gpr[RSP];
        let stack = cpu.physical_address(linear);
        let stack = stack.map(|gpa| StackPage { linear, gpa });
        self.backoff
            .add(cpu.mmu().page_table_root(), stack, Instant::now());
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

    fn update_user_stops(&mut self, cpu: &mut Cpu) {
        if self.spaces.is_empty() {
            self.affinity = None;
        }
        let roots: Vec<_> = self.native_roots().chain(self.profiler.root()).collect();
        cpu.native_mut().set_address_spaces(match self.after {
            0 => UserStops::Always,
            // Disable user-mode stops only if there are no stubs at all, because paused stubs still
            // need TLB invalidations.
            _ if roots.is_empty() && self.spaces.is_empty() => UserStops::Never,
            _ => UserStops::In(roots),
        });
    }
}

trait NativePlatform: Platform + NativeTime {}
impl<P: Platform + NativeTime> NativePlatform for P {}

const RSP: usize = 4;
/// The time limit of `run` for native code, which does not consume the instruction budget.
const SLICE: Duration = Duration::from_millis(2);
/// The maximum number of concurrent stubs.
const SPACES_MAX: usize = 8;
const IDLE: Duration = Duration::from_secs(1);
