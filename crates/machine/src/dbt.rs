//! The `dbt` engine: our own processor over the board's devices, in the board's virtual time.

mod native;
mod pretranslate;
mod run;
mod stops;
mod threads;

use std::time::{Duration, Instant};

use pc_board::{Board, Chipset, TSC_HZ};
use vm_memory::GuestMemoryMmap;
use x86_dbt::{
    Counters, Cpu, Cpuid, ECX_TSC_DEADLINE, ECX_X2APIC, EDX_APIC, Features, PagingObserver,
    Registers, Segment, State, SvmCounters, TableRegister, TlbCounters, TranslatorCounters, Vendor,
};

use crate::memory::for_each_chunk;
use crate::processors::{SavedVcpu, Switch, Turns, VcpuSet, Workers};
use crate::snapshot::MachineStateError;
use crate::stop::{EngineError, Stop};
use guest_boot::StartState;
pub(crate) use native::NativeConfig;
use native_programs::NativePrograms;
pub use native_programs::{
    Checks as DirectChecks, Counters as DirectCounters, Error as DirectError,
};
pub use pretranslate::HotCode;
pub use threads::ThreadsError;

/// A virtual machine with processors of ours.
#[derive(Debug)]
pub struct DbtEngine {
    pub(crate) processors: VcpuSet,
    /// What processors are made of.
    cpuid: Cpuid,
    pub(crate) pinned: x86_dbt::Ram,
    translate_after: Option<Option<u32>>,
    /// Processors that have translated code of a guest that is still to come.
    ahead: Option<Vec<Cpu>>,
    ram: GuestMemoryMmap,
    idling: IdleTime,
    started: Instant,
    /// Host time spent executing, sleep left out.
    pub(crate) busy: Duration,
    /// How long the guest has slept of the sleep that it is in, when a run is recorded.
    slept: Duration,
    /// What has user code run on the host's processor, if that is wanted.
    direct: Option<NativePrograms>,
    /// The threads of the processors, if each has its own.
    workers: Option<Workers>,
}

/// How much of the processor guests are told of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CpuModel {
    /// What costs a guest nothing to ignore.
    #[default]
    Default,
    /// All that is implemented.
    Max,
    /// All that is implemented, of a processor that follows Intel's rules where AMD's differ.
    MaxIntel,
    /// All that is implemented but x2APIC mode; the board is built without it, too.
    MaxXapic,
}

/// Why a machine cannot have x86-64-v3.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum V3Error {
    /// The host's processor does not have it.
    #[error(transparent)]
    Host(#[from] x86_dbt::LacksV3),
    /// The host does not let the processor run.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// How a halted guest's time passes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdleTime {
    /// At once, so that a run depends on nothing but what it starts from.
    #[default]
    AtOnce,
    /// Until the host's clock says the same: at once for a guest that has been slow, a little
    /// slower for a fast one.
    CatchUp,
    /// As the host's, however late the guest is: for guests that others talk to, and devices that
    /// live in the host's time.
    WithHost,
}

/// How far a guest ran without sleeping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SliceOutcome {
    Runnable,
    Idle,
    Ended(Stop),
}

/// What a run cost, of all processors together.
#[derive(Clone, Copy, Debug)]
pub struct DbtCost {
    /// Instructions retired.
    pub instructions: u64,
    /// Host time spent executing them.
    pub busy: Duration,
    /// Exceptions, interrupts, decoded blocks.
    pub stats: Counters,
    /// Soft TLB.
    pub tlb: TlbCounters,
    /// Translated code.
    pub translator: TranslatorCounters,
}

impl DbtEngine {
    /// Creates one processor over `ram`, in `start`.
    ///
    /// # Errors
    ///
    /// When the guest's memory cannot be pinned, or the host refuses executable memory.
    pub fn new(
        ram: &GuestMemoryMmap,
        start: &StartState,
        chipset: Chipset,
        model: CpuModel,
    ) -> Result<Self, EngineError> {
        Self::with_processors(1, ram, start, chipset, model)
    }

    /// Creates so many processors, of which the first is in `start` and the others wait for INIT
    /// and start-up messages. The board must have as many.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    ///
    /// # Panics
    ///
    /// Without any processor.
    pub fn with_processors(
        count: u8,
        ram: &GuestMemoryMmap,
        start: &StartState,
        chipset: Chipset,
        model: CpuModel,
    ) -> Result<Self, EngineError> {
        assert!(count > 0, "a machine has a processor");
        let pinned = x86_dbt::Ram::new(ram.clone()).map_err(EngineError::Ram)?;
        let vendor = match model {
            CpuModel::Default | CpuModel::Max | CpuModel::MaxXapic => Vendor::Amd,
            CpuModel::MaxIntel => Vendor::Intel,
        };
        let features = features(chipset, model);
        let cpuid = Cpuid::new(vendor, features, TSC_HZ).with_processors(count);
        let mut processors = VcpuSet::new(cpus(count, &cpuid, &pinned)?);
        let cpu = processors.bootstrap();
        let state = state(start, &cpu.state());
        cpu.set_state(&state);
        let started = Instant::now();
        Ok(Self {
            processors,
            cpuid,
            pinned,
            translate_after: None,
            ahead: None,
            ram: ram.clone(),
            idling: IdleTime::CatchUp,
            started,
            busy: Duration::ZERO,
            slept: Duration::ZERO,
            direct: None,
            workers: None,
        })
    }

    /// The same machine, before it runs, with SVM in its processors: the guest can run guests of
    /// its own. Not where they follow Intel's rules.
    ///
    /// # Errors
    ///
    /// When the host refuses executable memory.
    pub fn with_svm(self) -> Result<Self, EngineError> {
        let cpuid = self.cpuid.clone().with_svm();
        self.with_cpuid(cpuid)
    }

    /// The same machine, before it runs, with VMX in its processors, which follow Intel's rules
    /// then: the guest can run guests of its own.
    ///
    /// # Errors
    ///
    /// When the host refuses executable memory.
    pub fn with_vmx(self) -> Result<Self, EngineError> {
        let count = u8::try_from(self.processors.cpus().count()).expect("eight at most");
        let cpuid = Cpuid::new(Vendor::Intel, self.cpuid.features(), TSC_HZ);
        self.with_cpuid(cpuid.with_processors(count).with_vmx())
    }

    /// The same machine, before it runs, with all of x86-64-v3 in its processors: AVX2, BMI, FMA
    /// and what else that names. It can only be restored on a host that has them, too.
    ///
    /// # Errors
    ///
    /// [`V3Error`] where the host has not.
    pub fn with_x86_64_v3(self) -> Result<Self, V3Error> {
        let cpuid = self.cpuid.clone().with_x86_64_v3()?;
        Ok(self.with_cpuid(cpuid)?)
    }

    /// The same machine, before it runs, with programs that compute for long directly on the host's
    /// processor: each `after` so many instructions, 0 for all at once. Their code then runs in
    /// sandboxed processes of the host; see [`user_stubs`](crate::user_stubs). Time is no longer
    /// counted in instructions, and no run repeats.
    ///
    /// The guest's memory must be in [files](guest_boot::kernel::allocate_shared_ram).
    ///
    /// # Errors
    ///
    /// [`DirectError`] says what the machine or the host has not.
    pub fn with_direct(mut self, after: u64) -> Result<Self, DirectError> {
        let plan = NativeConfig {
            memory: self.ram.clone(),
            has_v3: self.processors.bootstrap().vector_state().is_some(),
            after,
        };
        // What the host refuses, it refuses now.
        let direct = plan.make(true)?;
        match &mut self.workers {
            Some(workers) => workers.run_natively(plan, direct),
            None if self.processors.cpus().count() > 1 => return Err(DirectError::Processors),
            None => self.direct = Some(direct),
        }
        Ok(self)
    }

    /// What all processors have run natively, if that is [wanted](Self::with_direct).
    #[must_use]
    pub fn direct_counters(&self) -> Option<&DirectCounters> {
        let own = self.direct.as_ref().map(NativePrograms::counters);
        own.or_else(|| self.workers.as_ref()?.counters())
    }

    /// Has the next `stretches` of user code that run [directly](Self::with_direct) run again by
    /// our own processor, each from a checkpoint, and compares how both end: for tests, as it takes
    /// many times as long.
    pub fn check_direct(&mut self, stretches: u64) {
        if let Some(direct) = &mut self.direct {
            direct.check(stretches);
        }
    }

    /// What has come of [that](Self::check_direct).
    #[must_use]
    pub fn direct_checks(&self) -> Option<&DirectChecks> {
        self.direct.as_ref().and_then(|direct| direct.checks())
    }

    /// Has code be compared with memory when the guest maps it, for devices that write there
    /// without telling the board: those of other processes, or of the host.
    pub fn expect_outside_writes(&mut self) {
        self.pinned = self.pinned.clone().with_outside_writes();
        for cpu in self.processors.cpus_mut() {
            cpu.set_ram(self.pinned.clone());
        }
    }

    /// What its guests are told of their processors.
    pub(crate) fn cpuid(&self) -> &Cpuid {
        &self.cpuid
    }

    fn with_cpuid(mut self, cpuid: Cpuid) -> Result<Self, EngineError> {
        (self.cpuid, self.ahead) = (cpuid, None);
        let start = self.processors.bootstrap().state();
        self.processors = VcpuSet::new(self.new_cpus()?);
        self.processors.bootstrap().set_state(&start);
        if let Some(after) = self.translate_after {
            self.processors.set_translation(after);
        }
        Ok(self)
    }

    /// As many processors as there are, before their first instruction.
    fn new_cpus(&self) -> Result<Vec<Cpu>, EngineError> {
        let count = u8::try_from(self.processors.cpus().count()).expect("eight at most");
        cpus(count, &self.cpuid, &self.pinned)
    }

    /// SYSCALL, SYSENTER and INT n that the guest has executed.
    #[must_use]
    pub fn system_calls(&self) -> u64 {
        self.processors.cpus().map(Cpu::system_calls).sum()
    }

    /// What guests of the guest have cost it so far.
    #[must_use]
    pub fn svm_cost(&self) -> SvmCounters {
        let mut all = SvmCounters::default();
        for cpu in self.processors.cpus() {
            all += &cpu.svm_stats();
        }
        all
    }

    /// Sets how often a block is interpreted before it is translated; `None`: never.
    pub fn set_translation(&mut self, after: Option<u32>) {
        self.translate_after = Some(after);
        self.processors.set_translation(after);
    }

    /// Goes on with saved processors. Memory must be what it was then.
    pub(crate) fn restore(&mut self, saved: &[SavedVcpu]) -> Result<(), MachineStateError> {
        let own = self.processors.cpus().count();
        if own != saved.len() {
            let saved = saved.len();
            return Err(MachineStateError::Processors { saved, own });
        }
        let restored = match self.ahead.take() {
            Some(ahead) => self.processors.restore(ahead, saved),
            None if self.processors.have_decoded_nothing() => self.processors.go_back(saved, None),
            // New ones: the old have translated code that is no longer in memory.
            None => self.processors.restore(self.new_cpus()?, saved),
        };
        restored.map_err(|(number, source)| MachineStateError::Processor { number, source })?;
        if let Some(after) = self.translate_after {
            self.processors.set_translation(after);
        }
        if let Some(direct) = &mut self.direct {
            direct.forget_all();
        }
        if let Some(workers) = &mut self.workers {
            workers.reset_native_execution();
        }
        Ok(())
    }

    /// How a halted guest's time passes; [`IdleTime::CatchUp`] unless set.
    pub fn set_idle_time(&mut self, time: IdleTime) {
        self.idling = time;
    }

    pub(crate) fn idle_time(&self) -> IdleTime {
        self.idling
    }

    /// Lets a halted guest's time pass at once instead of the host's, so that a run depends on
    /// nothing but what it starts from.
    pub fn make_repeatable(&mut self) {
        self.set_idle_time(IdleTime::AtOnce);
    }

    /// Sets how long the processors' turns are, where there are several. A run is repeated by the
    /// same turns.
    pub fn set_turns(&mut self, turns: Turns) {
        self.processors.turns = turns;
    }

    /// How long turns are.
    #[must_use]
    pub fn turns(&self) -> &Turns {
        &self.processors.turns
    }

    /// Notes where turns end from now on, or no more.
    pub fn note_switches(&mut self, notes: bool) {
        self.processors.switches = notes.then(Vec::new);
    }

    /// Where turns have ended since the last call, if that is [noted](Self::note_switches).
    pub fn take_switches(&mut self) -> Vec<Switch> {
        let switches = self.processors.switches.as_mut();
        switches.map(std::mem::take).unwrap_or_default()
    }

    /// The first processor, for debuggers.
    pub fn processor(&mut self) -> &mut Cpu {
        self.processors.bootstrap()
    }

    /// All processors, for debuggers.
    pub fn all_processors(&mut self) -> impl ExactSizeIterator<Item = &mut Cpu> {
        self.processors.cpus_mut()
    }

    /// Which processor came to the latest breakpoint or watchpoint.
    #[must_use]
    pub fn stopped_processor(&self) -> usize {
        self.processors.stopped()
    }

    /// The guest's memory.
    pub(crate) fn ram(&self) -> &GuestMemoryMmap {
        &self.ram
    }

    /// Lets `time` pass for the guest beside what the host's clock has: that for which it was no
    /// machine, but a file. While it sleeps, hours of it pass in a moment; while it runs, it
    /// catches up slowly. A repeatable engine takes no notice.
    pub fn let_pass(&mut self, time: Duration) {
        self.started = self.started.checked_sub(time).unwrap_or(self.started);
    }

    /// Time stood still for the guest until now, as under a debugger: it has not fallen behind.
    pub fn resume(&mut self, board: &Board) {
        self.set_clock(board.now());
    }

    /// The guest's clock says so many nanoseconds now, and the host's is compared with it from here
    /// on.
    pub(crate) fn set_clock(&mut self, ns: u64) {
        let now = Instant::now();
        self.started = now.checked_sub(Duration::from_nanos(ns)).unwrap_or(now);
    }

    /// Lets a halted guest's time pass as the host's does, however late the guest is: for devices
    /// that live in the host's time, and would seem slow to a guest that catches up.
    pub fn idle_with_host(&mut self) {
        self.set_idle_time(IdleTime::WithHost);
    }

    /// A number that two machines in different states hardly share: registers, and all of memory.
    ///
    /// # Errors
    ///
    /// When memory has no host address.
    #[cfg(feature = "replay")]
    pub fn digest(&self) -> Result<u64, EngineError> {
        let mut digest = vm_replay::Digest::new();
        for state in self.processors.states() {
            digest.add_text(&format!("{state:?}"));
        }
        for state in self.processors.svm_states().flatten() {
            digest.add_text(&format!("{state:?}"));
        }
        for state in self.processors.vmx_states().flatten() {
            digest.add_text(&format!("{state:?}"));
        }
        for state in self.processors.vector_states().flatten() {
            digest.add_text(&format!("{state:?}"));
        }
        for_each_chunk(&self.ram, |_, bytes| {
            digest.add(bytes);
            Ok::<_, EngineError>(())
        })?;
        Ok(digest.finish())
    }

    /// Sets the observer of the first processor's page tables.
    pub fn observe_paging(&mut self, observer: Box<dyn PagingObserver>) {
        self.processors.bootstrap().observe_paging(observer);
    }

    /// What the guest has cost so far.
    #[must_use]
    pub fn cost(&self) -> DbtCost {
        let mut cost = DbtCost {
            instructions: self.processors.retired(),
            busy: self.busy,
            stats: Counters::default(),
            tlb: TlbCounters::default(),
            translator: TranslatorCounters::default(),
        };
        for cpu in self.processors.cpus() {
            cost.stats += cpu.stats();
            cost.tlb += cpu.tlb_stats();
            cost.translator += cpu.translator_stats();
        }
        cost
    }
}
fn cpus(count: u8, cpuid: &Cpuid, ram: &x86_dbt::Ram) -> Result<Vec<Cpu>, EngineError> {
    let cpu = |id| Cpu::new(cpuid.clone().with_apic_id(id), ram.clone());
    let cpus: Result<_, _> = (0..count).map(cpu).collect();
    cpus.map_err(EngineError::Stubs)
}

/// What the machine can support.
fn features(chipset: Chipset, model: CpuModel) -> Features {
    let all = match model {
        CpuModel::Default => Features::DEFAULT,
        CpuModel::Max | CpuModel::MaxIntel => Features::ALL,
        CpuModel::MaxXapic => Features {
            leaf1_ecx: Features::ALL.leaf1_ecx & !ECX_X2APIC,
            ..Features::ALL
        },
    };
    match chipset {
        Chipset::Acpi => all,
        Chipset::Legacy => Features {
            leaf1_edx: all.leaf1_edx & !EDX_APIC,
            leaf1_ecx: all.leaf1_ecx & !(ECX_X2APIC | ECX_TSC_DEADLINE),
            ..all
        },
    }
}

/// `reset`, with what the entry protocol asks for.
fn state(start: &StartState, reset: &State) -> State {
    let mut state = reset.clone();
    let data = segment(start.data);
    state.segments = [data, segment(start.cs), data, data, data, data];
    state.tr = segment(start.tr);
    state.ldtr = segment(start.ldtr);
    state.gdtr = table(start.gdt);
    state.idtr = table(start.idt);
    (state.cr0, state.cr3) = (start.cr0, start.cr3);
    (state.cr4, state.efer) = (start.cr4, start.efer);
    state.registers = Registers {
        rip: start.rip,
        rflags: start.rflags,
        ..Registers::default()
    };
    let gpr = &mut state.registers.gpr;
    gpr[0] = start.rax;
    (gpr[2], gpr[3], gpr[4], gpr[6]) = (start.rdx, start.rbx, start.rsp, start.rsi);
    state
}

pub(crate) fn segment(from: guest_boot::Segment) -> Segment {
    Segment {
        selector: from.selector,
        attributes: from.access,
        limit: from.limit,
        base: from.base,
    }
}

pub(crate) fn table(from: guest_boot::DescriptorTable) -> TableRegister {
    TableRegister {
        base: from.base,
        limit: from.limit,
    }
}
