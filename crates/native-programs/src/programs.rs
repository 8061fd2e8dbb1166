//! Programs of the guest that compute for long, directly on the host's processor: their user code
//! runs in stub processes, and all else, their system calls and page faults first of all, on our
//! own processor.
//!
//! A program is taken over when it has computed for a while, and comes back when it needs its
//! kernel too often for that to pay.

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

/// Runs user code on the host's processor where that pays.
#[derive(Debug)]
pub struct NativePrograms {
    files: MemoryFiles,
    /// Instructions that a program runs before it is taken over.
    after: u64,
    /// The one entered latest is the last.
    spaces: Vec<AddressSpace>,
    profiler: Profiler,
    backoff: Backoffs,
    counters: Counters,
    /// The cost of entering and leaving a stub.
    round_trip: Duration,
    has_v3: bool,
    affinity: Option<OneProcessor>,
    /// What runs are compared with, if that is wanted.
    check: Option<Checker>,
    huge_pages: Option<HugePages>,
}

impl NativePrograms {
    /// As [`new`](Self::new), for guest memory that is all in files. It gets huge pages while the
    /// guest runs, which files do not have by themselves; with several processors let one
    /// `gathers_pages`.
    ///
    /// # Errors
    ///
    /// [`Error`] says what the host or the machine lacks.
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

    /// For guest memory that is in these files; other memory is used by the translator alone. A
    /// program runs natively once it has executed `after` instructions, 0 for all programs at once.
    /// `has_v3` says whether the processor has x86-64-v3.
    ///
    /// # Errors
    ///
    /// [`Error`] says what the host or the machine lacks.
    pub fn new(memory: Vec<MemoryFile>, has_v3: bool, after: u64) -> Result<Self, Error> {
        let files = MemoryFiles::new(memory).ok_or(Error::Memory)?;
        // What the host refuses, it refuses now.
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

    /// What has run natively.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Repeats the next `stretches` of native code on the processor in software, each from a
    /// checkpoint, and compares the results: for tests, as it takes many times as long.
    pub fn check(&mut self, stretches: u64) {
        self.check = Some(Checker::new(stretches));
    }

    /// The results of [`check`](Self::check).
    #[must_use]
    pub fn checks(&self) -> Option<&Checks> {
        self.check.as_ref().map(|check| &check.found)
    }

    /// Like [`Cpu::run`], with programs running natively where that pays.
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

    /// The registers of a program that runs directly, if it continues now.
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

    /// Looks at the end of a run who computes.
    fn sample_program(&mut self, cpu: &mut Cpu) {
        let root = cpu.page_table_root();
        let is_known = self.spaces.iter().any(|space| space.root == root);
        if !is_known && cpu.user_context().is_ok() && self.is_eligible(cpu) {
            self.profiler.observe(root, cpu.ticks());
            self.set_stops(cpu);
        }
    }

    /// Whether the present program may be taken over.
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

    /// The last space's program continues in the translator.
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

    /// Ends stubs whose programs have not run for long: they may have ended themselves.
    fn evict_idle(&mut self, now: Instant) {
        self.spaces
            .retain(|space| now.duration_since(space.entered) < IDLE);
    }

    /// Ends all native programs: the guest was replaced, or restored to an earlier state.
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
/// How long a run may take beyond its instructions.
const SLICE: Duration = Duration::from_millis(2);
/// Address spaces that have a stub at once.
const SPACES_MAX: usize = 8;
const IDLE: Duration = Duration::from_secs(1);
