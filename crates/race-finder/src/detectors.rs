//! Observes a kernel from outside, without modifying it or requesting anything from it.

mod accesses;
mod data_races;
mod frees;
mod hooks;
mod lockups;
mod loops;
mod rounds;
mod sleeps;

use std::sync::Arc;

use machine::x86_dbt::ExitReason;
use machine::x86_dbt::debug::StopReason;
use machine::{DbtEngine, Machine, Progress, Stop};

use crate::access_pairs::Access;
use crate::bounds::{Bounds, Calls, is_object};
use crate::finding::Finding;
use crate::freed::{Freed, Sizes};
use crate::instructions::Instructions;
use crate::kernel::Kernel;
use data_races::RaceRegion;
use lockups::Busy;
pub use sleeps::Sleep;
use sleeps::Sleeps;

/// Detects faults while a machine is running.
#[derive(Debug)]
pub struct Detectors {
    kernel: Arc<Kernel>,
    pub(crate) known: DetectorState,
    sizes: Sizes,
    /// Calls of allocators in modules.
    calls: Calls,
    /// Instructions of modules that access memory.
    pub(crate) instructions: Instructions,
    /// Whether allocated objects are tracked.
    has_owners: bool,
    /// The recorded accesses of modules, if enabled.
    accesses: Option<Vec<Access>>,
    /// The access whose call stack is wanted, as a vCPU and its instruction count.
    wanted: Option<(usize, u64)>,
    traced: Option<Vec<u64>>,
    /// Whether calls of the scheduler are examined.
    has_sleeps: bool,
    pub(crate) sleeps: Sleeps,
    /// Memory in which two conflicting accesses are to be detected.
    race_region: Option<RaceRegion>,
    /// The state of each vCPU at the end of the last run.
    busy: Vec<Option<Busy>>,
}

/// The accesses to detect in a run, besides uses of freed memory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WatchMode {
    /// No additional accesses.
    Nowhere,
    /// No additional accesses, but tracks modules' allocations for the next checkpoint, and records
    /// their sleeps.
    AtOwners,
    /// Accesses out of bounds.
    AroundObjects,
    /// All accesses by modules, which are recorded.
    AtAccesses,
    /// The access that this vCPU makes at this instruction count, whose stack is recorded.
    AtAccess(usize, u64),
    /// Data races in memory with this start address and length.
    At(u64, u64),
}

/// The detectors' state at a checkpoint.
#[derive(Clone, Debug, Default)]
pub(crate) struct DetectorState {
    pub(crate) freed: Freed,
    bounds: Bounds,
}

/// The result of a run with detectors.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ran {
    /// All instructions were executed.
    Paused,
    /// A fault was found. The machine has stopped there.
    Found(Box<Finding>),
    /// The guest has ended.
    Ended(Stop),
}

impl Detectors {
    /// Creates detectors for a machine that runs `kernel`. Its vCPUs stop at all relevant addresses
    /// from now on.
    pub fn new(kernel: Arc<Kernel>, machine: &mut Machine) -> Self {
        let calls = match kernel.slabs {
            Some(_) => Calls::find(&kernel, machine.processor()),
            None => Calls::default(),
        };
        let instructions = Instructions::find(&kernel, machine.processor());
        let mut detectors = Self {
            kernel,
            known: DetectorState::default(),
            sizes: Sizes::default(),
            calls,
            instructions,
            has_owners: true,
            accesses: None,
            wanted: None,
            traced: None,
            has_sleeps: false,
            sleeps: Sleeps::default(),
            race_region: None,
            busy: Vec::new(),
        };
        detectors.watch(machine, true);
        detectors
    }

    /// Enables or disables the detectors' breakpoints on all vCPUs.
    pub fn watch(&mut self, machine: &mut Machine, watches: bool) {
        self.begin(machine);
        let addresses = match watches {
            true => self.stops(),
            false => Vec::new(),
        };
        for cpu in machine.parts_mut().0.all_processors() {
            cpu.debug_mut().set_breakpoints(&addresses);
            if !watches {
                cpu.debug_mut().set_exempt_code(&[]);
            }
        }
    }

    /// The addresses at which vCPUs must stop.
    fn stops(&self) -> Vec<u64> {
        let hooks = self.kernel.hooks.keys().copied();
        let calls = self.calls.stops().filter(|_| self.has_owners);
        let scheduler = self.kernel.scheduler.filter(|_| self.has_sleeps);
        let all = hooks.chain(calls).chain(scheduler);
        match self.accesses {
            Some(_) => all.chain(self.instructions.addresses()).collect(),
            None => all.collect(),
        }
    }

    /// Must be called whenever the machine was reset to an earlier state, as the detectors know
    /// nothing about its memory then.
    pub fn begin(&mut self, machine: &mut Machine) {
        self.begin_with(machine, &DetectorState::default(), WatchMode::AroundObjects);
    }

    /// Like [`begin`](Self::begin), but restores the detector state `known` of a checkpoint.
    /// `watch_mode` selects the accesses to detect.
    pub(crate) fn begin_with(
        &mut self,
        machine: &mut Machine,
        known: &DetectorState,
        watch_mode: WatchMode,
    ) {
        let has_bounds = matches!(watch_mode, WatchMode::AroundObjects);
        let has_owners = has_bounds || matches!(watch_mode, WatchMode::AtOwners);
        self.busy.clear();
        self.known.freed = known.freed.clone();
        self.known.bounds = match has_owners {
            true => known.bounds.clone(),
            false => Bounds::default(),
        };
        self.known.bounds.set_watched(has_bounds);
        self.wanted = match watch_mode {
            WatchMode::AtAccess(processor, ticks) => Some((processor, ticks)),
            _ => None,
        };
        let notes = matches!(watch_mode, WatchMode::AtAccesses | WatchMode::AtAccess(..));
        let has_sleeps = matches!(watch_mode, WatchMode::AtOwners);
        let before = (self.accesses.is_some(), self.has_owners, self.has_sleeps);
        self.accesses = notes.then(Vec::new);
        (self.has_owners, self.has_sleeps) = (has_owners, has_sleeps);
        if (notes, has_owners, has_sleeps) != before {
            let stops = self.stops();
            for cpu in machine.parts_mut().0.all_processors() {
                cpu.debug_mut().set_breakpoints(&stops);
            }
        }
        self.race_region = match watch_mode {
            WatchMode::At(start, length) => {
                let mut race_region = RaceRegion::new(start, length);
                race_region.sample_value(machine.processor());
                Some(race_region)
            }
            _ => None,
        };
        let freed = self.known.freed.watchpoints();
        let around = self.known.bounds.watchpoints();
        let race_region = self.race_region.iter().map(RaceRegion::watchpoint);
        let all: Vec<_> = freed.chain(around).chain(race_region).collect();
        // A data race may also occur in the allocator's functions, so they are not exempt then.
        let exempt = match self.race_region {
            Some(_) => &[][..],
            None => &self.kernel.lists,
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

    /// Returns the call stack of the access of [`WatchMode::AtAccess`], if it was made.
    pub(crate) fn take_traced(&mut self) -> Option<Vec<u64>> {
        self.traced.take()
    }

    /// Returns the detectors' state at this moment, for runs that continue from it.
    pub(crate) fn known(&self) -> DetectorState {
        DetectorState {
            freed: self.known.freed.latest(),
            bounds: self.known.bounds.clone(),
        }
    }

    /// Runs the machine for `instructions` and then to the end of a scheduling round, or until a
    /// fault is found. Idle time is skipped. If a vCPU seems to wait forever, the machine runs for
    /// up to a million more instructions to check this, which requires two consecutive runs.
    pub fn run(&mut self, machine: &mut Machine, instructions: u64) -> Ran {
        self.run_through(machine, instructions, false)
    }

    /// Runs the machine for at most `instructions`, until all its vCPUs sleep or a fault is found.
    pub fn run_awake(&mut self, machine: &mut Machine, instructions: u64) -> Ran {
        self.run_through(machine, instructions, true)
    }

    fn run_through(&mut self, machine: &mut Machine, instructions: u64, is_awake: bool) -> Ran {
        let mut handle_stop = |engine: &mut DbtEngine, reason| self.handle_stop(engine, reason);
        let ran = run(machine, instructions, is_awake, &mut handle_stop);
        let ran = match ran {
            Ran::Paused => match self.detect_lockup(machine) {
                Ok(None) => ran,
                Ok(Some(lockup)) => Ran::Found(Box::new(lockup)),
                Err(other) => Ran::Found(other),
            },
            _ => ran,
        };
        self.handle_allocator_writes(machine.parts_mut().0);
        ran
    }

    /// Processes the allocator's own writes to watched memory, which do not stop a vCPU.
    fn handle_allocator_writes(&mut self, engine: &mut DbtEngine) {
        for cpu in engine.all_processors() {
            for (linear, length) in cpu.debug_mut().take_exempt_accesses() {
                self.known.freed.list(linear, length);
            }
        }
    }

    /// Handles a vCPU's breakpoint or watchpoint hit.
    fn handle_stop(&mut self, engine: &mut DbtEngine, reason: StopReason) -> Option<Finding> {
        self.handle_allocator_writes(engine);
        let number = engine.stopped_processor();
        let mut found = self.check_stop(engine, number, reason);
        // One instruction may have made several accesses.
        loop {
            let cpu = engine.all_processors().nth(number)?;
            let Some(ExitReason::Debug(reason)) = cpu.pending_exits().next() else {
                return found;
            };
            found = found.or_else(|| self.check_stop(engine, number, reason));
        }
    }

    fn check_stop(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        reason: StopReason,
    ) -> Option<Finding> {
        match reason {
            StopReason::Address(address) => {
                if let Some(&hook) = self.kernel.hooks.get(&address) {
                    return self.called(engine, number, hook);
                }
                if Some(address) == self.kernel.scheduler {
                    let cpu = engine.all_processors().nth(number)?;
                    self.sleeps.note(&self.kernel, cpu);
                }
                self.record_access(engine, number, address);
                if self.has_owners {
                    self.step_owned(engine, number);
                }
                None
            }
            StopReason::Watch {
                linear,
                length,
                write,
                ..
            } => {
                let met = self.handle_race_access(engine, number, (linear, length), write);
                met.or_else(|| self.accessed(engine, number, (linear, length), write))
            }
            _ => None,
        }
    }

    /// Tracks objects of modules when one of them is about to allocate memory, or has done so.
    fn step_owned(&mut self, engine: &mut DbtEngine, number: usize) -> Option<()> {
        let slabs = self.kernel.slabs?;
        let cpu = &*engine.all_processors().nth(number)?;
        let (sizes, bounds) = (&mut self.sizes, &mut self.known.bounds);
        let of_cache = |cache| sizes.of_cache(&slabs, cpu, cache);
        let object = bounds.step(&self.calls, cpu, number, of_cache)?;
        if is_object(object.0) {
            let room = sizes.slot_range(&slabs, cpu, object.0)?;
            bounds.add(engine, object, room);
        }
        Some(())
    }
}

/// Runs a machine as described for [`Detectors::run`] and [`Detectors::run_awake`]; `handle_stop`
/// is called when a vCPU has stopped.
pub(crate) fn run(
    machine: &mut Machine,
    instructions: u64,
    is_awake: bool,
    handle_stop: &mut dyn FnMut(&mut DbtEngine, StopReason) -> Option<Finding>,
) -> Ran {
    let end = machine.engine().ticks().saturating_add(instructions);
    // A VM stopped in the middle of a time slice can be rolled back, but not saved.
    let mut is_inside = false;
    loop {
        let left = end.saturating_sub(machine.engine().ticks());
        if left == 0 && !is_inside {
            return Ran::Paused;
        }
        let progress = machine.advance(left.max(1));
        is_inside = matches!(progress, Progress::Stopped(_));
        match progress {
            Progress::Stopped(reason) => {
                if let Some(finding) = handle_stop(machine.parts_mut().0, reason) {
                    return Ran::Found(Box::new(finding));
                }
            }
            Progress::Ended(stop) => return Ran::Ended(stop),
            Progress::Asleep if is_awake => return Ran::Paused,
            Progress::Asleep if !machine.skip_idle() => {
                return Ran::Ended(Stop::Halted);
            }
            _ => {}
        }
    }
}

/// Number of stack words examined when a fault was found.
pub(crate) const DEEP: u64 = 512;
