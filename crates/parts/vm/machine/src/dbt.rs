//! The `dbt` engine: emulated vCPUs that run against the board's devices in virtual time.

mod clock;
mod native;
mod pretranslate;
mod run;
mod shadow_paging;
mod stops;
mod threads;

use std::time::{Duration, Instant};

use pc_board::{Board, Chipset, TSC_HZ};
use vm_memory::GuestMemoryMmap;
use x86_dbt::cpuid::{ECX_TSC_DEADLINE, ECX_X2APIC, EDX_APIC, RandomSource};
use x86_dbt::internal::mmu::{PagingObserver, TlbCounters};
use x86_dbt::internal::nested::SvmCounters;
use x86_dbt::jit::{TranslationStore, TranslatorCounters};
use x86_dbt::{Counters, Cpu, Cpuid, Features, Registers, Segment, State, TableRegister, Vendor};

use crate::memory::for_each_chunk;
use crate::processors::{SavedVcpu, Schedule, Switch, VcpuSet, Workers};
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

/// An engine that emulates its vCPUs with `x86-dbt`.
#[derive(Debug)]
pub struct DbtEngine {
    pub(crate) processors: VcpuSet,
    /// CPUID template for new vCPUs.
    cpuid: Cpuid,
    pub(crate) pinned: x86_dbt::Ram,
    translate_after: Option<Option<u32>>,
    translation_store: Option<TranslationStore>,
    /// Standby vCPUs with pre-translated code, used by the next restore.
    ahead: Option<Vec<Cpu>>,
    ram: GuestMemoryMmap,
    idling: IdleTime,
    started: Instant,
    /// See [`track_host_clock`](Self::track_host_clock).
    tracks_host: bool,
    boot_phase: clock::BootPhase,
    /// Host time spent executing, excluding idle time.
    pub(crate) busy: Duration,
    /// Host time already slept in the current idle period of a recorded run.
    slept: Duration,
    /// Native execution of guest user-mode code, if enabled.
    direct: Option<NativePrograms>,
    /// vCPU threads, if the vCPUs run in parallel.
    workers: Option<Workers>,
}

/// The CPU features advertised to the guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CpuModel {
    /// Only the features that add no emulation overhead while the guest does not use them.
    #[default]
    Default,
    /// All implemented features.
    Max,
    /// All implemented features, with Intel's behaviour where it differs from AMD's.
    MaxIntel,
    /// All implemented features except x2APIC, which the board also omits.
    MaxXapic,
}

/// An error enabling x86-64-v3.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum V3Error {
    /// The host CPU lacks x86-64-v3.
    #[error(transparent)]
    Host(#[from] x86_dbt::cpuid::LacksV3),
    /// The vCPUs cannot be created.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// How the guest clock advances while the guest is halted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdleTime {
    /// Skip idle time, which makes the run deterministic.
    #[default]
    AtOnce,
    /// Track the host clock: skip idle time if the guest is behind, and stretch it slightly if the
    /// guest is ahead.
    CatchUp,
    /// Sleep in real time even if the guest is behind. Suits guests with external clients or
    /// real-time devices.
    WithHost,
}

/// The guest's state after running one slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SliceOutcome {
    Runnable,
    Idle,
    Ended(Stop),
}

/// Execution statistics, summed over all vCPUs.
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
    /// Creates an engine with one vCPU in state `start`.
    ///
    /// # Errors
    ///
    /// If guest memory cannot be pinned, or executable memory cannot be allocated.
    pub fn new(
        ram: &GuestMemoryMmap,
        start: &StartState,
        chipset: Chipset,
        model: CpuModel,
    ) -> Result<Self, EngineError> {
        Self::with_processors(1, ram, start, chipset, model)
    }

    /// Creates an engine with `count` vCPUs. The BSP begins in `start`; the APs wait for INIT and
    /// SIPI. The board must have the same vCPU count.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`new`](Self::new).
    ///
    /// # Panics
    ///
    /// If `count` is zero.
    pub fn with_processors(
        count: u8,
        ram: &GuestMemoryMmap,
        start: &StartState,
        chipset: Chipset,
        model: CpuModel,
    ) -> Result<Self, EngineError> {
        assert!(count > 0, "a machine has a processor");
        let pinned = x86_dbt::Ram::new(ram.clone())
            .map_err(EngineError::Ram)?
            .with_reported_writes();
        let vendor = match model {
            CpuModel::Default | CpuModel::Max | CpuModel::MaxXapic => Vendor::Amd,
            CpuModel::MaxIntel => Vendor::Intel,
        };
        let features = supported_features(chipset, model);
        let cpuid = Cpuid::new(vendor, features, TSC_HZ).with_processors(count);
        let mut processors = VcpuSet::new(create_cpus(count, &cpuid, &pinned)?);
        let cpu = processors.bsp_mut();
        let state = entry_state(start, &cpu.state());
        cpu.set_state(&state);
        let started = Instant::now();
        Ok(Self {
            processors,
            cpuid,
            pinned,
            translate_after: None,
            translation_store: None,
            ahead: None,
            ram: ram.clone(),
            idling: IdleTime::CatchUp,
            started,
            tracks_host: false,
            boot_phase: clock::BootPhase::default(),
            busy: Duration::ZERO,
            slept: Duration::ZERO,
            direct: None,
            workers: None,
        })
    }

    /// Enables SVM for nested guests; not available with Intel CPU models. Call before the first
    /// run.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    pub fn with_svm(self) -> Result<Self, EngineError> {
        let cpuid = self.cpuid.clone().with_svm();
        self.with_cpuid(cpuid)
    }

    /// Enables VMX for nested guests and switches the vCPUs to Intel's behaviour. Call before the
    /// first run.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    pub fn with_vmx(self) -> Result<Self, EngineError> {
        let count = u8::try_from(self.processors.cpus().count()).expect("eight at most");
        let mut cpuid = Cpuid::new(Vendor::Intel, self.cpuid.features(), TSC_HZ);
        if let Some(source) = self.cpuid.random_source() {
            cpuid = cpuid.with_rdrand(source);
        }
        self.with_cpuid(cpuid.with_processors(count).with_vmx())
    }

    /// Enables x86-64-v3 (AVX2, BMI, FMA and others). Snapshots then restore only on hosts with
    /// these features. Call before the first run.
    ///
    /// # Errors
    ///
    /// Returns [`V3Error`] if the host CPU lacks x86-64-v3.
    pub fn with_x86_64_v3(self) -> Result<Self, V3Error> {
        let cpuid = self.cpuid.clone().with_x86_64_v3()?;
        Ok(self.with_cpuid(cpuid)?)
    }

    /// Makes vCPUs with [x86-64-v3](Self::with_x86_64_v3) report a CPU model that libraries
    /// recognize. Call before the first run. Snapshots do not store this setting.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    pub fn with_epyc_model(self) -> Result<Self, EngineError> {
        let cpuid = self.cpuid.clone().with_epyc_model();
        self.with_cpuid(cpuid)
    }

    /// Enables RDRAND and RDSEED. Without a seeded `source`, recording, replay and replication
    /// panic, and lockstep fails. Call before the first run. Snapshots do not store this setting.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    pub fn with_rdrand(self, source: RandomSource) -> Result<Self, EngineError> {
        let cpuid = self.cpuid.clone().with_rdrand(source);
        self.with_cpuid(cpuid)
    }

    /// Enables native execution: after `after` instructions (0: immediately), a CPU-bound guest
    /// program moves to a sandboxed host process; see [`stubs`](crate::engines::stubs).
    /// Time is then no longer counted in instructions, so runs are not deterministic. Call before
    /// the first run.
    ///
    /// Guest memory must be [file-backed](guest_boot::kernel::allocate_shared_ram).
    ///
    /// # Errors
    ///
    /// [`DirectError`] names the requirement that the machine or host does not meet.
    ///
    /// # Panics
    ///
    /// If [shadow paging](Self::set_shadow_paging) is on.
    pub fn with_direct(mut self, after: u64) -> Result<Self, DirectError> {
        let shadow = self.processors.bsp_mut().mmu().shadow_config();
        assert!(
            shadow.is_none(),
            "{}",
            x86_dbt::internal::mmu::ShadowError::Native
        );
        let plan = NativeConfig {
            memory: self.ram.clone(),
            has_v3: self.processors.bsp_mut().vector_state().is_some(),
            after,
        };
        // Set up eagerly, so that an unsuitable host is reported here.
        let direct = plan.create_for_vcpu(true)?;
        match &mut self.workers {
            Some(workers) => workers.run_natively(plan, direct),
            None if self.processors.cpus().count() > 1 => return Err(DirectError::Processors),
            None => self.direct = Some(direct.with_native_clock()),
        }
        Ok(self)
    }

    /// Native execution counters of all vCPUs, if it is [enabled](Self::with_direct).
    #[must_use]
    pub fn direct_counters(&self) -> Option<&DirectCounters> {
        let own = self.direct.as_ref().map(NativePrograms::counters);
        own.or_else(|| self.workers.as_ref()?.counters())
    }

    /// Verifies the next `stretches` intervals of [native execution](Self::with_direct) by
    /// emulating each from a checkpoint and comparing the results. Many times slower; for tests.
    pub fn check_direct(&mut self, stretches: u64) {
        if let Some(direct) = &mut self.direct {
            direct.check(stretches);
        }
    }

    /// The results of [`check_direct`](Self::check_direct).
    #[must_use]
    pub fn direct_checks(&self) -> Option<&DirectChecks> {
        self.direct.as_ref().and_then(|direct| direct.checks())
    }

    /// Makes the vCPUs revalidate translated code against memory after interrupts and page walks.
    /// This is required with host or out-of-process devices, whose DMA bypasses the board.
    pub fn expect_outside_writes(&mut self) {
        self.pinned = self.pinned.clone().with_outside_writes();
        for cpu in self.processors.cpus_mut() {
            cpu.set_ram(self.pinned.clone());
        }
    }

    /// The CPUID that the guest sees.
    pub(crate) fn cpuid(&self) -> &Cpuid {
        &self.cpuid
    }

    fn with_cpuid(mut self, cpuid: Cpuid) -> Result<Self, EngineError> {
        (self.cpuid, self.ahead) = (cpuid, None);
        let start = self.processors.bsp_mut().state();
        let shadow = self.processors.bsp_mut().mmu().shadow_config();
        self.processors = VcpuSet::new(self.new_cpus()?);
        self.processors.bsp_mut().set_state(&start);
        self.reapply_shadow_paging(shadow);
        if let Some(after) = self.translate_after {
            self.processors.set_translation_threshold(after);
        }
        Ok(self)
    }

    /// Creates a full set of vCPUs in their reset state.
    fn new_cpus(&self) -> Result<Vec<Cpu>, EngineError> {
        let count = u8::try_from(self.processors.cpus().count()).expect("eight at most");
        let mut cpus = create_cpus(count, &self.cpuid, &self.pinned)?;
        for cpu in &mut cpus {
            cpu.jit_mut().set_store(self.translation_store.clone());
        }
        Ok(cpus)
    }

    /// SYSCALL, SYSENTER and INT n that the guest has executed.
    #[must_use]
    pub fn system_calls(&self) -> u64 {
        self.processors
            .cpus()
            .map(|cpu| cpu.profile().system_calls())
            .sum()
    }

    /// Statistics of nested SVM guests.
    #[must_use]
    pub fn svm_cost(&self) -> SvmCounters {
        let mut all = SvmCounters::default();
        for cpu in self.processors.cpus() {
            all += &cpu.nested().svm_counters();
        }
        all
    }

    /// Sets how often a block is interpreted before it is translated; `None`: never.
    pub fn set_translation(&mut self, after: Option<u32>) {
        self.translate_after = Some(after);
        self.processors.set_translation_threshold(after);
    }

    /// Lets all vCPUs load translations from `store`, and add theirs. Results do not change.
    pub fn set_translation_store(&mut self, store: Option<TranslationStore>) {
        for cpu in self
            .processors
            .cpus_mut()
            .chain(self.ahead.iter_mut().flatten())
        {
            cpu.jit_mut().set_store(store.clone());
        }
        self.translation_store = store;
    }

    /// Restores the vCPUs. Guest memory must already be restored.
    pub(crate) fn restore(&mut self, saved: &[SavedVcpu]) -> Result<(), MachineStateError> {
        let own = self.processors.cpus().count();
        if own != saved.len() {
            let saved = saved.len();
            return Err(MachineStateError::Processors { saved, own });
        }
        let shadow = self.processors.bsp_mut().mmu().shadow_config();
        let restored = match self.ahead.take() {
            Some(ahead) => self.processors.restore(ahead, saved),
            None if self.processors.have_decoded_nothing() => {
                self.processors.restore_in_place(saved, None)
            }
            // Replace the vCPUs, because their code caches are stale.
            None => self.processors.restore(self.new_cpus()?, saved),
        };
        restored.map_err(|(number, source)| MachineStateError::Processor { number, source })?;
        self.reapply_shadow_paging(shadow);
        self.boot_phase = clock::BootPhase::default();
        if let Some(after) = self.translate_after {
            self.processors.set_translation_threshold(after);
        }
        if let Some(direct) = &mut self.direct {
            direct.forget_all();
        }
        if let Some(workers) = &mut self.workers {
            workers.reset_native_execution();
        }
        Ok(())
    }

    /// Sets the idle time policy. Default: [`IdleTime::CatchUp`].
    pub fn set_idle_time(&mut self, time: IdleTime) {
        self.idling = time;
    }

    pub(crate) fn idle_time(&self) -> IdleTime {
        self.idling
    }

    /// Panics if a setting would make a replay diverge from its recording.
    #[cfg(feature = "replay")]
    pub(crate) fn assert_can_replay(&self) {
        // Reject shadow paging. A replay starts from a snapshot, which omits the shadow page
        // tables, and the guest could observe their stale entries.
        assert!(
            (self.processors.cpus()).all(|cpu| cpu.mmu().shadow_config().is_none()),
            "runs on shadow page tables cannot be recorded or replayed; disable shadow paging"
        );
        assert!(
            self.cpuid.random_source() != Some(RandomSource::Host),
            "RDRAND from the host cannot be recorded or replayed; use RandomSource::Seeded"
        );
    }

    /// Makes runs deterministic by selecting [`IdleTime::AtOnce`].
    pub fn make_repeatable(&mut self) {
        self.set_idle_time(IdleTime::AtOnce);
    }

    /// Sets the time slice schedule for multiple vCPUs. Reproducing a run requires the same
    /// schedule.
    pub fn set_turns(&mut self, turns: Schedule) {
        self.processors.turns = turns;
    }

    /// The time slice schedule.
    #[must_use]
    pub fn turns(&self) -> &Schedule {
        &self.processors.turns
    }

    /// Starts or stops recording vCPU switches.
    pub fn note_switches(&mut self, notes: bool) {
        self.processors.switches = notes.then(Vec::new);
    }

    /// Returns the vCPU switches [recorded](Self::note_switches) since the last call.
    pub fn take_switches(&mut self) -> Vec<Switch> {
        let switches = self.processors.switches.as_mut();
        switches.map(std::mem::take).unwrap_or_default()
    }

    /// The BSP, for debuggers.
    pub fn processor(&mut self) -> &mut Cpu {
        self.processors.bsp_mut()
    }

    /// All vCPUs, for debuggers.
    pub fn all_processors(&mut self) -> impl ExactSizeIterator<Item = &mut Cpu> {
        self.processors.cpus_mut()
    }

    /// The index of the vCPU that hit the latest breakpoint or watchpoint.
    #[must_use]
    pub fn stopped_processor(&self) -> usize {
        self.processors.last_stopped_vcpu()
    }

    /// The guest's memory.
    pub(crate) fn ram(&self) -> &GuestMemoryMmap {
        &self.ram
    }

    /// Increases the guest clock's lag by `time`, such as a snapshot's age, so that the guest
    /// catches up by that amount. An idle guest catches up on hours almost immediately, while a
    /// busy one does so slowly. Has no effect on a deterministic engine.
    pub fn advance_clock(&mut self, time: Duration) {
        self.started = self.started.checked_sub(time).unwrap_or(self.started);
    }

    /// Resumes after a pause, such as a debugger stop, without making the guest catch up.
    pub fn resume(&mut self, board: &Board) {
        self.set_clock(board.now());
    }

    /// Maps the current host time to guest time `ns`.
    pub(crate) fn set_clock(&mut self, ns: u64) {
        let now = Instant::now();
        self.started = now.checked_sub(Duration::from_nanos(ns)).unwrap_or(now);
    }

    /// Makes an idle guest sleep in real time ([`IdleTime::WithHost`]). Use this with real-time
    /// devices, which would seem slow to a guest whose clock is catching up.
    pub fn idle_with_host(&mut self) {
        self.set_idle_time(IdleTime::WithHost);
    }

    /// Returns a hash of the vCPU registers and all guest memory.
    ///
    /// # Errors
    ///
    /// If memory has no host address.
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

    /// Sets the observer of the BSP's page tables.
    pub fn observe_paging(&mut self, observer: Box<dyn PagingObserver>) {
        self.processors.bsp_mut().mmu_mut().set_observer(observer);
    }

    /// Execution statistics so far.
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
            cost.stats += cpu.counters();
            cost.tlb += cpu.mmu().tlb_counters();
            cost.translator += cpu.jit().counters();
        }
        cost
    }
}
fn create_cpus(count: u8, cpuid: &Cpuid, ram: &x86_dbt::Ram) -> Result<Vec<Cpu>, EngineError> {
    let cpu = |id| Cpu::new(cpuid.clone().with_apic_id(id), ram.clone());
    let cpus: Result<_, _> = (0..count).map(cpu).collect();
    cpus.map_err(EngineError::Stubs)
}

/// The features of `model` that `chipset` supports.
fn supported_features(chipset: Chipset, model: CpuModel) -> Features {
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

/// Returns the `reset` state with the boot protocol's entry registers from `start` applied.
fn entry_state(start: &StartState, reset: &State) -> State {
    let mut state = reset.clone();
    let data = convert_segment(start.data);
    state.segments = [data, convert_segment(start.cs), data, data, data, data];
    state.tr = convert_segment(start.tr);
    state.ldtr = convert_segment(start.ldtr);
    state.gdtr = convert_descriptor_table(start.gdt);
    state.idtr = convert_descriptor_table(start.idt);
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

pub(crate) fn convert_segment(from: guest_boot::Segment) -> Segment {
    Segment {
        selector: from.selector,
        attributes: from.access,
        limit: from.limit,
        base: from.base,
    }
}

pub(crate) fn convert_descriptor_table(from: guest_boot::DescriptorTable) -> TableRegister {
    TableRegister {
        base: from.base,
        limit: from.limit,
    }
}
