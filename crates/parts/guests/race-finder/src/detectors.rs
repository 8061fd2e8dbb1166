//! Detects faults in an unmodified kernel with the emulator's breakpoints and watchpoints.

mod accesses;
mod data_races;
mod frees;
mod hooks;
mod lockups;
mod loops;
mod rounds;
mod sleeps;

use std::sync::Arc;

use machine::engines::DbtEngine;
use machine::x86_dbt::ExitReason;
use machine::x86_dbt::debug::StopReason;
use machine::{Machine, Progress, Stop};

use crate::access_pairs::Access;
use crate::bounds::{AllocatorCalls, BoundsTracker, is_object};
use crate::finding::Finding;
use crate::freed::{FreedMemory, SlabSizes};
use crate::instructions::MemoryInstructions;
use crate::kernel::Kernel;
use data_races::RaceRegion;
use lockups::KernelModeSample;
pub use sleeps::Sleep;
use sleeps::Sleeps;

/// Detects memory errors, deadlocks and kernel reports while a VM runs.
///
/// [`Search`](crate::Search) has its own detectors. Use this type directly to check single runs, as
/// a fuzzer does.
///
/// # Examples
///
/// ```
/// use machine::{Machine, greeting};
/// use race_finder::{Detectors, Kernel, RunOutcome};
///
/// let kernel = Kernel::new("ffffffff81000000 T kfree\n", None)?;
/// let mut machine = Machine::builder(greeting("hello")).build()?;
/// let mut detectors = Detectors::new(kernel.into(), &mut machine);
/// let outcome = detectors.run(&mut machine, 10_000);
/// assert!(!matches!(outcome, RunOutcome::Found(_)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Detectors {
    kernel: Arc<Kernel>,
    pub(crate) state: DetectorState,
    sizes: SlabSizes,
    /// The call sites at which watched modules call an allocation function.
    calls: AllocatorCalls,
    /// The memory-accessing instructions in watched modules.
    pub(crate) instructions: MemoryInstructions,
    /// Whether allocated objects are tracked.
    tracks_allocations: bool,
    /// The memory accesses that modules have made, or `None` if recording is off.
    accesses: Option<Vec<Access>>,
    /// The access whose call stack is wanted, as a vCPU and its instruction count.
    access_to_trace: Option<(usize, u64)>,
    traced_stack: Option<Vec<u64>>,
    /// Whether calls to `schedule` are intercepted to record where modules sleep.
    records_sleeps: bool,
    pub(crate) sleeps: Sleeps,
    /// The memory that is being tested for a data race.
    race_region: Option<RaceRegion>,
    /// The state of each vCPU at the end of the last run.
    last_samples: Vec<Option<KernelModeSample>>,
}

/// Selects what a run detects or records. Use-after-free detection is on in every mode.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WatchMode {
    /// Watches only freed memory.
    FreedOnly,
    /// Tracks the modules' allocations for the next checkpoint, and records where the modules
    /// sleep.
    Allocations,
    /// Detects out-of-bounds accesses.
    OutOfBounds,
    /// Records the memory accesses that modules make.
    RecordAccesses,
    /// Records the call stack of the access that the given vCPU makes at the given instruction
    /// count.
    TraceAccess(usize, u64),
    /// Detects data races on the memory with the given start address and length.
    DataRace(u64, u64),
}

/// The detectors' state at a checkpoint.
#[derive(Clone, Debug, Default)]
pub(crate) struct DetectorState {
    pub(crate) freed: FreedMemory,
    bounds: BoundsTracker,
}

/// The result of a run with detectors.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunOutcome {
    /// No fault was found before the instruction limit, or before the guest became idle.
    Paused,
    /// A fault was found. The machine has stopped there.
    Found(Box<Finding>),
    /// The guest has ended.
    Ended(Stop),
}

impl Detectors {
    /// Creates detectors for a VM that runs `kernel`, and sets their breakpoints.
    pub fn new(kernel: Arc<Kernel>, machine: &mut Machine) -> Self {
        let calls = match kernel.slabs {
            Some(_) => AllocatorCalls::find(&kernel, machine.processor()),
            None => AllocatorCalls::default(),
        };
        let instructions = MemoryInstructions::find(&kernel, machine.processor());
        let mut detectors = Self {
            kernel,
            state: DetectorState::default(),
            sizes: SlabSizes::default(),
            calls,
            instructions,
            tracks_allocations: true,
            accesses: None,
            access_to_trace: None,
            traced_stack: None,
            records_sleeps: false,
            sleeps: Sleeps::default(),
            race_region: None,
            last_samples: Vec::new(),
        };
        detectors.set_enabled(machine, true);
        detectors
    }

    /// Enables or disables the detectors' breakpoints on all vCPUs.
    pub fn set_enabled(&mut self, machine: &mut Machine, enabled: bool) {
        self.reset(machine);
        let addresses = match enabled {
            true => self.breakpoints(),
            false => Vec::new(),
        };
        for cpu in machine.parts_mut().0.all_processors() {
            cpu.debug_mut().set_breakpoints(&addresses);
            if !enabled {
                cpu.debug_mut().set_exempt_code(&[]);
            }
        }
    }

    /// Returns the addresses at which vCPUs must stop.
    fn breakpoints(&self) -> Vec<u64> {
        let hooks = self.kernel.hooks.keys().copied();
        let calls = self.calls.breakpoints().filter(|_| self.tracks_allocations);
        let scheduler = self.kernel.scheduler.filter(|_| self.records_sleeps);
        let all = hooks.chain(calls).chain(scheduler);
        match self.accesses {
            Some(_) => all.chain(self.instructions.addresses()).collect(),
            None => all.collect(),
        }
    }

    /// Clears the record of allocated and freed objects. Call this after each rollback of the VM.
    pub fn reset(&mut self, machine: &mut Machine) {
        self.restore(machine, &DetectorState::default(), WatchMode::OutOfBounds);
    }

    /// Like [`reset`](Self::reset), but restores the detector state `state` of a checkpoint.
    /// `watch_mode` selects the accesses to detect.
    pub(crate) fn restore(
        &mut self,
        machine: &mut Machine,
        state: &DetectorState,
        watch_mode: WatchMode,
    ) {
        let checks_bounds = matches!(watch_mode, WatchMode::OutOfBounds);
        let tracks_allocations = checks_bounds || matches!(watch_mode, WatchMode::Allocations);
        self.last_samples.clear();
        self.state.freed = state.freed.clone();
        self.state.bounds = match tracks_allocations {
            true => state.bounds.clone(),
            false => BoundsTracker::default(),
        };
        self.state.bounds.set_watched(checks_bounds);
        self.access_to_trace = match watch_mode {
            WatchMode::TraceAccess(processor, ticks) => Some((processor, ticks)),
            _ => None,
        };
        let records_accesses = matches!(
            watch_mode,
            WatchMode::RecordAccesses | WatchMode::TraceAccess(..)
        );
        let records_sleeps = matches!(watch_mode, WatchMode::Allocations);
        let before = (
            self.accesses.is_some(),
            self.tracks_allocations,
            self.records_sleeps,
        );
        self.accesses = records_accesses.then(Vec::new);
        (self.tracks_allocations, self.records_sleeps) = (tracks_allocations, records_sleeps);
        if (records_accesses, tracks_allocations, records_sleeps) != before {
            let breakpoints = self.breakpoints();
            for cpu in machine.parts_mut().0.all_processors() {
                cpu.debug_mut().set_breakpoints(&breakpoints);
            }
        }
        self.race_region = match watch_mode {
            WatchMode::DataRace(start, length) => {
                let mut race_region = RaceRegion::new(start, length);
                race_region.sample_value(machine.processor());
                Some(race_region)
            }
            _ => None,
        };
        let freed = self.state.freed.watchpoints();
        let around = self.state.bounds.watchpoints();
        let race_region = self.race_region.iter().map(RaceRegion::watchpoint);
        let all: Vec<_> = freed.chain(around).chain(race_region).collect();
        // Exempt the allocator's code from watchpoints, except during a data race test, in which
        // the allocator may be one side of the race.
        let exempt = match self.race_region {
            Some(_) => &[][..],
            None => &self.kernel.allocator_code,
        };
        for cpu in machine.parts_mut().0.all_processors() {
            cpu.debug_mut().set_exempt_code(exempt);
            cpu.debug_mut().set_watchpoints(&all);
        }
    }

    /// Returns the accesses by modules since the last reset, if they were recorded.
    pub(crate) fn take_accesses(&mut self) -> Vec<Access> {
        self.accesses
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// Returns the call stack that [`WatchMode::TraceAccess`] asked for, if the access took place.
    pub(crate) fn take_traced_stack(&mut self) -> Option<Vec<u64>> {
        self.traced_stack.take()
    }

    /// Returns the detectors' state at this moment, for runs that continue from it.
    pub(crate) fn snapshot(&self) -> DetectorState {
        DetectorState {
            freed: self.state.freed.most_recently_freed(),
            bounds: self.state.bounds.clone(),
        }
    }

    /// Runs the machine for `instructions` and then to the end of the scheduling round, skipping
    /// idle time. Stops early if a fault is found.
    ///
    /// If a vCPU appears stuck in the same loop at the end of two consecutive runs, the machine
    /// runs for up to a million more instructions to confirm the deadlock.
    pub fn run(&mut self, machine: &mut Machine, instructions: u64) -> RunOutcome {
        self.run_checked(machine, instructions, false)
    }

    /// Runs the machine for at most `instructions`, until all its vCPUs sleep or a fault is found.
    pub fn run_awake(&mut self, machine: &mut Machine, instructions: u64) -> RunOutcome {
        self.run_checked(machine, instructions, true)
    }

    fn run_checked(
        &mut self,
        machine: &mut Machine,
        instructions: u64,
        stop_when_idle: bool,
    ) -> RunOutcome {
        let mut handle_stop = |engine: &mut DbtEngine, reason| self.handle_stop(engine, reason);
        let outcome = run(machine, instructions, stop_when_idle, &mut handle_stop);
        let outcome = match outcome {
            RunOutcome::Paused => match self.detect_lockup(machine) {
                Ok(None) => outcome,
                Ok(Some(lockup)) => RunOutcome::Found(Box::new(lockup)),
                Err(other) => RunOutcome::Found(other),
            },
            _ => outcome,
        };
        self.handle_allocator_writes(machine.parts_mut().0);
        outcome
    }

    /// Processes the allocator's own writes to watched memory, which do not stop a vCPU.
    fn handle_allocator_writes(&mut self, engine: &mut DbtEngine) {
        for cpu in engine.all_processors() {
            for (linear, length) in cpu.debug_mut().take_exempt_accesses() {
                self.state.freed.mark_on_free_list(linear, length);
            }
        }
    }

    /// Handles a breakpoint or watchpoint hit on the vCPU that has stopped.
    fn handle_stop(&mut self, engine: &mut DbtEngine, reason: StopReason) -> Option<Finding> {
        // Update the free-list flags first: the double-free check depends on them.
        self.handle_allocator_writes(engine);
        let vcpu = engine.stopped_processor();
        let mut found = self.check_stop(engine, vcpu, reason);
        // Process the remaining watchpoint hits too, because one instruction may have made several
        // accesses.
        loop {
            let cpu = engine.all_processors().nth(vcpu)?;
            let Some(ExitReason::Debug(reason)) = cpu.pending_exits().next() else {
                return found;
            };
            found = found.or_else(|| self.check_stop(engine, vcpu, reason));
        }
    }

    fn check_stop(
        &mut self,
        engine: &mut DbtEngine,
        vcpu: usize,
        reason: StopReason,
    ) -> Option<Finding> {
        match reason {
            StopReason::Address(address) => {
                if let Some(&hook) = self.kernel.hooks.get(&address) {
                    return self.handle_hook(engine, vcpu, hook);
                }
                if Some(address) == self.kernel.scheduler {
                    let cpu = engine.all_processors().nth(vcpu)?;
                    self.sleeps.record_sleep(&self.kernel, cpu);
                }
                self.record_access(engine, vcpu, address);
                if self.tracks_allocations {
                    self.track_allocation(engine, vcpu);
                }
                None
            }
            StopReason::Watch {
                linear,
                length,
                write,
                ..
            } => {
                let conflict = self.handle_race_access(engine, vcpu, (linear, length), write);
                conflict.or_else(|| self.check_access(engine, vcpu, (linear, length), write))
            }
            _ => None,
        }
    }

    /// Updates the tracked objects when a vCPU stops before or after a module's call to an
    /// allocator.
    fn track_allocation(&mut self, engine: &mut DbtEngine, vcpu: usize) -> Option<()> {
        let slabs = self.kernel.slabs?;
        let cpu = &*engine.all_processors().nth(vcpu)?;
        let (sizes, bounds) = (&mut self.sizes, &mut self.state.bounds);
        let cache_object_size = |cache| sizes.cache_object_size(&slabs, cpu, cache);
        let object = bounds.handle_allocator_call(&self.calls, cpu, vcpu, cache_object_size)?;
        if is_object(object.0) {
            let slot = sizes.slot_range(&slabs, cpu, object.0)?;
            bounds.add(engine, object, slot);
        }
        Some(())
    }
}

/// Runs a machine as described for [`Detectors::run`] and [`Detectors::run_awake`]; `handle_stop`
/// is called when a vCPU has stopped.
pub(crate) fn run(
    machine: &mut Machine,
    instructions: u64,
    stop_when_idle: bool,
    handle_stop: &mut dyn FnMut(&mut DbtEngine, StopReason) -> Option<Finding>,
) -> RunOutcome {
    let end = machine.engine().ticks().saturating_add(instructions);
    // Track whether the VM is in the middle of a time slice, where it can be rolled back but not
    // saved.
    let mut is_inside = false;
    loop {
        let left = end.saturating_sub(machine.engine().ticks());
        if left == 0 && !is_inside {
            return RunOutcome::Paused;
        }
        let progress = machine.advance(left.max(1));
        is_inside = matches!(progress, Progress::Stopped(_));
        match progress {
            Progress::Stopped(reason) => {
                if let Some(finding) = handle_stop(machine.parts_mut().0, reason) {
                    return RunOutcome::Found(Box::new(finding));
                }
            }
            Progress::Ended(stop) => return RunOutcome::Ended(stop),
            Progress::Asleep if stop_when_idle => return RunOutcome::Paused,
            Progress::Asleep if !machine.skip_idle() => {
                return RunOutcome::Ended(Stop::Halted);
            }
            _ => {}
        }
    }
}

/// Number of stack words examined when a fault was found.
pub(crate) const FULL_STACK_WORDS: u64 = 512;
