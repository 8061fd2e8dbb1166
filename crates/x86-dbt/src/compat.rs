//! Deprecated names, as thin wrappers around their replacements.
#![expect(deprecated, reason = "these items refer to each other")]
#![doc(hidden)]

use std::ops::Range;

use crate::{Checkpoint, Counters, Cpu, ExitReason, Platform, Ram};

// Re-exported, because a type alias works neither for traits nor for `use Enum::Variant`.
/// Deprecated: moved to the module `debug`.
pub use crate::debug::{StopReason, WatchKind, WatchedAddress};
/// Deprecated: moved to the module `jit`.
pub use crate::jit::{Treatment, set_code_listener};
/// Deprecated: moved to the module `mmu`.
pub use crate::mmu::PagingObserver;
// Type aliases would be ambiguous after `use x86_dbt::{*, native::*}`, which 0.1.0 allowed.
/// Deprecated: moved to the module `native`.
pub use crate::native::{UserChanges, UserContext, UserStops, UserUnfit};
/// Deprecated: moved to the module `nested`.
pub use crate::nested::NestedWalks;
/// Deprecated: moved to the module `vmm`.
pub use crate::vmm::{ClusterRole, Incomplete, LinearMemory, Progress, grow_thread_heap, warm_up};

#[deprecated(since = "0.1.1", note = "use `cpuid::CRYSTAL_HZ`")]
pub const CRYSTAL_HZ: u32 = crate::cpuid::CRYSTAL_HZ;
#[deprecated(since = "0.1.1", note = "use `cpuid::CpuidEntry`")]
pub type CpuidEntry = crate::cpuid::CpuidEntry;
#[deprecated(since = "0.1.1", note = "use `cpuid::ECX_PCID`")]
pub const ECX_PCID: u32 = crate::cpuid::ECX_PCID;
#[deprecated(since = "0.1.1", note = "use `cpuid::ECX_TSC_DEADLINE`")]
pub const ECX_TSC_DEADLINE: u32 = crate::cpuid::ECX_TSC_DEADLINE;
#[deprecated(since = "0.1.1", note = "use `cpuid::ECX_X2APIC`")]
pub const ECX_X2APIC: u32 = crate::cpuid::ECX_X2APIC;
#[deprecated(since = "0.1.1", note = "use `cpuid::EDX_APIC`")]
pub const EDX_APIC: u32 = crate::cpuid::EDX_APIC;
#[deprecated(since = "0.1.1", note = "use `cpuid::EDX_FXSR`")]
pub const EDX_FXSR: u32 = crate::cpuid::EDX_FXSR;
#[deprecated(since = "0.1.1", note = "use `cpuid::EDX_MTRR`")]
pub const EDX_MTRR: u32 = crate::cpuid::EDX_MTRR;
#[deprecated(since = "0.1.1", note = "use `cpuid::EDX_SSE`")]
pub const EDX_SSE: u32 = crate::cpuid::EDX_SSE;
#[deprecated(since = "0.1.1", note = "use `cpuid::EDX_VME`")]
pub const EDX_VME: u32 = crate::cpuid::EDX_VME;
#[deprecated(since = "0.1.1", note = "use `cpuid::InvalidPhysicalBits`")]
pub type InvalidPhysicalBits = crate::cpuid::InvalidPhysicalBits;
#[deprecated(since = "0.1.1", note = "use `cpuid::LacksV3`")]
pub type LacksV3 = crate::cpuid::LacksV3;
#[deprecated(since = "0.1.1", note = "use `debug::Watchpoint`")]
pub type Watchpoint = crate::debug::Watchpoint;
#[deprecated(since = "0.1.1", note = "use `profile::InstructionCounts`")]
pub type InstructionCounts = crate::profile::InstructionCounts;
#[deprecated(since = "0.1.1", note = "use `jit::GeneratedCode`")]
pub type GeneratedCode = crate::jit::GeneratedCode;
#[deprecated(since = "0.1.1", note = "use `jit::GuestInstruction`")]
pub type GuestInstruction = crate::jit::GuestInstruction;
#[deprecated(since = "0.1.1", note = "use `jit::HostCode`")]
pub type HostCode = crate::jit::HostCode;
#[deprecated(since = "0.1.1", note = "use `jit::HotCode`")]
pub type HotCode = crate::jit::HotCode;
#[deprecated(since = "0.1.1", note = "use `jit::Translation`")]
pub type Translation = crate::jit::Translation;
#[deprecated(since = "0.1.1", note = "use `jit::TranslatorCounters`")]
pub type TranslatorCounters = crate::jit::TranslatorCounters;
#[deprecated(since = "0.1.1", note = "use `mmu::TlbCounters`")]
pub type TlbCounters = crate::mmu::TlbCounters;
#[deprecated(since = "0.1.1", note = "use `mmu::SavedSpace`")]
pub type SavedSpace = crate::mmu::SavedSpace;
#[deprecated(since = "0.1.1", note = "use `mmu::SavedTlb`")]
pub type SavedTlb = crate::mmu::SavedTlb;
#[deprecated(since = "0.1.1", note = "use `mmu::SavedTranslation`")]
pub type SavedTranslation = crate::mmu::SavedTranslation;
#[deprecated(since = "0.1.1", note = "use `mmu::CodeChanges`")]
pub type CodeNews = crate::mmu::CodeChanges;
#[deprecated(since = "0.1.1", note = "use `mmu::RemoteCode`")]
pub type RemoteCode = crate::mmu::RemoteCode;
#[deprecated(since = "0.1.1", note = "use `mmu::WriteNotice`")]
pub type WriteNotice = crate::mmu::WriteNotice;
#[deprecated(since = "0.1.1", note = "use `nested::ExitCost`")]
pub type ExitCost = crate::nested::ExitCost;
#[deprecated(since = "0.1.1", note = "use `nested::NestedWalkCounters`")]
pub type NestedWalkCounters = crate::nested::NestedWalkCounters;
#[deprecated(since = "0.1.1", note = "use `nested::SavedSvm`")]
pub type SavedSvm = crate::nested::SavedSvm;
#[deprecated(since = "0.1.1", note = "use `nested::Sensitive`")]
pub type Sensitive = crate::nested::Sensitive;
#[deprecated(since = "0.1.1", note = "use `nested::SvmCounters`")]
pub type SvmCounters = crate::nested::SvmCounters;
#[deprecated(since = "0.1.1", note = "use `nested::SvmState`")]
pub type SvmState = crate::nested::SvmState;
#[deprecated(since = "0.1.1", note = "use `nested::SavedVmx`")]
pub type SavedVmx = crate::nested::SavedVmx;
#[deprecated(since = "0.1.1", note = "use `nested::VmxState`")]
pub type VmxState = crate::nested::VmxState;
#[deprecated(since = "0.1.1", note = "use `vmm::Interruptibility`")]
pub type Interruptibility = crate::vmm::Interruptibility;
#[deprecated(since = "0.1.1", note = "use `vmm::RealTimeBudget`")]
pub type RealTimeBudget = crate::vmm::RealTimeBudget;
#[deprecated(since = "0.1.1", note = "use `vmm::Cluster`")]
pub type Cluster = crate::vmm::Cluster;
#[deprecated(since = "0.1.1", note = "use `vmm::ClusterPolicy`")]
pub type ClusterPolicy = crate::vmm::ClusterPolicy;
#[deprecated(since = "0.1.1", note = "use `vmm::InstructionUnit`")]
pub type InstructionUnit = crate::vmm::InstructionUnit;
#[deprecated(since = "0.1.0", note = "use `Counters`")]
pub type Stats = Counters;
#[deprecated(since = "0.1.0", note = "use `mmu::TlbCounters`")]
pub type TlbStats = crate::mmu::TlbCounters;
#[deprecated(since = "0.1.0", note = "use `jit::TranslatorCounters`")]
pub type TranslatorStats = crate::jit::TranslatorCounters;

#[deprecated(since = "0.1.1", note = "use `ExitReason`")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Exit {
    Deadline,
    Halt,
    Shutdown,
}

impl From<ExitReason> for Exit {
    fn from(exit: ExitReason) -> Self {
        match exit {
            ExitReason::Halt => Self::Halt,
            ExitReason::Shutdown => Self::Shutdown,
            _ => Self::Deadline,
        }
    }
}

impl Cpu {
    #[deprecated(since = "0.1.1", note = "use `resume`")]
    #[doc(hidden)]
    pub fn run(&mut self, p: &mut dyn Platform, budget: u64) -> Exit {
        self.run_slice(p, budget).into()
    }

    #[deprecated(since = "0.1.1", note = "use `counters`")]
    #[doc(hidden)]
    pub fn stats(&self) -> Counters {
        self.counters()
    }

    #[deprecated(since = "0.1.1", note = "use `resume`, which returns an `ExitReason`")]
    #[doc(hidden)]
    pub fn take_stop(&mut self) -> Option<StopReason> {
        // If the vCPU was run through `resume`, the stop reasons are in the exit queue.
        if let Some(&ExitReason::Debug(reason)) = self.run.exits.front() {
            self.run.exits.pop_front();
            return Some(reason);
        }
        let reasons = &mut self.observers.stops.reasons;
        (!reasons.is_empty()).then(|| reasons.remove(0))
    }

    #[deprecated(since = "0.1.1", note = "use `resume`, which returns an `ExitReason`")]
    #[doc(hidden)]
    pub fn has_stop(&self) -> bool {
        !self.observers.stops.reasons.is_empty()
            || matches!(self.run.exits.front(), Some(ExitReason::Debug(_)))
    }

    #[deprecated(since = "0.1.1", note = "use `resume`, which returns an `ExitReason`")]
    #[doc(hidden)]
    pub fn has_paused(&self) -> bool {
        self.run.paused
    }

    #[deprecated(since = "0.1.1", note = "use `resume`, which returns an `ExitReason`")]
    #[doc(hidden)]
    pub fn has_come_to_user(&self) -> bool {
        self.user.has_exited
    }

    #[deprecated(since = "0.1.1", note = "use `mmu_mut().revalidate_code`")]
    #[doc(hidden)]
    pub fn expect_outside_writes(&mut self) {
        self.mmu_mut().revalidate_code();
    }

    #[deprecated(since = "0.1.1", note = "use `mmu_mut().revalidate_all_code`")]
    #[doc(hidden)]
    pub fn compare_all_code(&mut self) {
        self.mmu_mut().revalidate_all_code();
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().watch_code_pages`")]
    #[doc(hidden)]
    pub fn watch_user_code(&mut self, pages: &[u64]) {
        self.native_mut().watch_code_pages(pages);
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().take_written_code`")]
    #[doc(hidden)]
    pub fn take_written_code(&mut self) -> Vec<u64> {
        self.native_mut().take_written_code()
    }

    #[deprecated(since = "0.1.1", note = "use `profile_mut().set_counting`")]
    #[doc(hidden)]
    pub fn set_counting(&mut self, is_on: bool) {
        self.profile_mut().set_counting(is_on);
    }

    #[deprecated(since = "0.1.1", note = "use `profile().instruction_counts`")]
    #[doc(hidden)]
    pub fn instruction_counts(&self) -> Option<InstructionCounts> {
        self.profile().instruction_counts()
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().catch_cpuid`")]
    #[doc(hidden)]
    pub fn set_marker_stops(&mut self, leaf: Option<u32>) {
        self.debug_mut().catch_cpuid(leaf);
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().catch_user_rdtsc`")]
    #[doc(hidden)]
    pub fn set_clock_stops(&mut self, stops: bool) {
        self.debug_mut().catch_user_rdtsc(stops);
    }

    #[deprecated(since = "0.1.1", note = "use `profile_mut().set_coverage`")]
    #[doc(hidden)]
    pub fn set_coverage(&mut self, is_on: bool) {
        self.profile_mut().set_coverage(is_on);
    }

    #[deprecated(since = "0.1.1", note = "use `profile_mut().record_new_code`")]
    #[doc(hidden)]
    pub fn note_new_code(&mut self, notes: bool) {
        self.profile_mut().record_new_code(notes);
    }

    #[deprecated(since = "0.1.1", note = "use `profile().edges`")]
    #[doc(hidden)]
    pub fn edges(&self) -> &[u8; 1 << 16] {
        self.profile().edges()
    }

    #[deprecated(since = "0.1.1", note = "use `profile_mut().clear_edges`")]
    #[doc(hidden)]
    pub fn clear_edges(&mut self) {
        self.profile_mut().clear_edges();
    }

    #[deprecated(since = "0.1.1", note = "use `profile_mut().take_new_code`")]
    #[doc(hidden)]
    pub fn take_new_code(&mut self) -> Vec<u64> {
        self.profile_mut().take_new_code()
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().set_exempt_code`")]
    #[doc(hidden)]
    pub fn set_exempt_code(&mut self, code: &[Range<u64>]) {
        self.debug_mut().set_exempt_code(code);
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().take_exempt_accesses`")]
    #[doc(hidden)]
    pub fn take_exempt_accesses(&mut self) -> impl Iterator<Item = (u64, u64)> {
        self.debug_mut().take_exempt_accesses()
    }

    #[deprecated(since = "0.1.1", note = "use `mmu_mut().on_first_writes`")]
    #[doc(hidden)]
    pub fn on_first_writes(&mut self, notify: impl FnMut(u64) + Send + 'static) {
        self.mmu_mut().on_first_writes(notify);
    }

    #[deprecated(since = "0.1.1", note = "use `mmu_mut().set_observer`")]
    #[doc(hidden)]
    pub fn observe_paging(&mut self, observer: Box<dyn PagingObserver>) {
        self.mmu_mut().set_observer(observer);
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().inject_exception`")]
    #[doc(hidden)]
    pub fn inject_exception(&mut self, p: &mut dyn Platform, vector: u8, error: Option<u16>) {
        self.vmm_mut().inject_exception(p, vector, error);
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().inject_interrupt`")]
    #[doc(hidden)]
    pub fn inject_interrupt(&mut self, p: &mut dyn Platform, vector: u8) {
        self.vmm_mut().inject_interrupt(p, vector);
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().init`")]
    #[doc(hidden)]
    pub fn init(&mut self) {
        self.vmm_mut().init();
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().sipi`")]
    #[doc(hidden)]
    pub fn start_up(&mut self, vector: u8) {
        self.vmm_mut().sipi(vector);
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().step`")]
    #[doc(hidden)]
    pub fn step(&mut self, p: &mut dyn Platform) -> Option<Exit> {
        self.step_once(p).map(Exit::from)
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().run_cluster`")]
    #[doc(hidden)]
    pub fn run_cluster(&mut self, p: &mut dyn Platform, cluster: &Cluster, limit: u64) -> u64 {
        self.vmm_mut().run_cluster(p, cluster, limit)
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().wake`")]
    #[doc(hidden)]
    pub fn wake(&mut self) {
        self.vmm_mut().wake();
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().set_breakpoints`")]
    #[doc(hidden)]
    pub fn set_stops(&mut self, addresses: &[u64]) {
        self.debug_mut().set_breakpoints(addresses);
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().add_breakpoint`")]
    #[doc(hidden)]
    pub fn add_stop(&mut self, address: u64) -> bool {
        self.debug_mut().add_breakpoint(address)
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().remove_breakpoint`")]
    #[doc(hidden)]
    pub fn remove_stop(&mut self, address: u64) -> bool {
        self.debug_mut().remove_breakpoint(address)
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().catch_exceptions`")]
    #[doc(hidden)]
    pub fn set_exception_stops(&mut self, vectors: u32) {
        self.debug_mut().catch_exceptions(vectors);
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().catch_system_calls`")]
    #[doc(hidden)]
    pub fn set_system_call_stops(&mut self, stops: bool) {
        self.debug_mut().catch_system_calls(stops);
    }

    #[deprecated(since = "0.1.1", note = "use `nested().is_in_guest`")]
    #[doc(hidden)]
    pub fn is_in_guest(&self) -> bool {
        self.nested().is_in_guest()
    }

    #[deprecated(since = "0.1.1", note = "use `nested_mut().measure_walks`")]
    #[doc(hidden)]
    pub fn measure_nested_walks(&mut self, policy: NestedWalks) {
        self.nested_mut().measure_walks(policy);
    }

    #[deprecated(since = "0.1.1", note = "use `nested().walk_counters`")]
    #[doc(hidden)]
    pub fn nested_walks(&self) -> Option<NestedWalkCounters> {
        self.nested().walk_counters()
    }

    #[deprecated(since = "0.1.1", note = "use `vmm().is_interruptible`")]
    #[doc(hidden)]
    pub fn is_interruptible(&self) -> bool {
        self.vmm().is_interruptible()
    }

    #[deprecated(since = "0.1.1", note = "use `nested().svm_state`")]
    #[doc(hidden)]
    pub fn svm_state(&self) -> Option<SvmState> {
        self.nested().svm_state()
    }

    #[deprecated(since = "0.1.1", note = "use `nested().svm_counters`")]
    #[doc(hidden)]
    pub fn svm_stats(&self) -> SvmCounters {
        self.nested().svm_counters()
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().set_address_spaces`")]
    #[doc(hidden)]
    pub fn set_user_stops(&mut self, stops: UserStops) {
        self.native_mut().set_address_spaces(stops);
    }

    #[deprecated(since = "0.1.1", note = "use `native().initial_user_instructions`")]
    #[doc(hidden)]
    pub fn began_with_user(&self) -> (u64, bool) {
        self.native().initial_user_instructions()
    }

    #[deprecated(since = "0.1.1", note = "use `mmu().page_table_root`")]
    #[doc(hidden)]
    pub fn page_table_root(&self) -> u64 {
        self.mmu().page_table_root()
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().take_changes`")]
    #[doc(hidden)]
    pub fn take_user_changes(&mut self) -> UserChanges {
        self.native_mut().take_changes()
    }

    #[deprecated(since = "0.1.1", note = "use `native().context`")]
    #[doc(hidden)]
    pub fn user_context(&self) -> Result<UserContext, UserUnfit> {
        self.native().context()
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().set_context`")]
    #[doc(hidden)]
    pub fn set_user_context(&mut self, context: &UserContext) {
        self.native_mut().set_context(context);
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().enter`")]
    #[doc(hidden)]
    pub fn enter_user(&mut self) {
        self.native_mut().enter();
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().leave`")]
    #[doc(hidden)]
    pub fn leave_user(&mut self) {
        self.native_mut().leave();
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().tsc`")]
    #[doc(hidden)]
    pub fn user_tsc(&mut self, p: &mut dyn Platform) -> Option<(u64, u32)> {
        self.native_mut().tsc(p)
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().trap_after_step`")]
    #[doc(hidden)]
    pub fn trap_after_step(&mut self) {
        self.native_mut().trap_after_step();
    }

    #[deprecated(since = "0.1.1", note = "use `native().next_status_flags`")]
    #[doc(hidden)]
    pub fn next_status_flags(&self) -> (u64, u64) {
        self.native().next_status_flags()
    }

    #[deprecated(since = "0.1.1", note = "use `native_mut().touch_page`")]
    #[doc(hidden)]
    pub fn touch_user_page(&mut self, linear: u64, write: bool, execute: bool) -> bool {
        self.native_mut().touch_page(linear, write, execute)
    }

    #[deprecated(since = "0.1.1", note = "use `native().page_table_entries`")]
    #[doc(hidden)]
    pub fn user_entries(&self, linear: u64, entries: &mut [u64; 512]) {
        self.native().page_table_entries(linear, entries);
    }

    #[deprecated(since = "0.1.1", note = "use `native().has_code`")]
    #[doc(hidden)]
    pub fn has_code(&self, gpa: u64) -> bool {
        self.native().has_code(gpa)
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().set_pause_exit`")]
    #[doc(hidden)]
    pub fn set_pause_exit(&mut self, ends_run: bool) {
        self.vmm_mut().set_pause_exit(ends_run);
    }

    #[deprecated(since = "0.1.1", note = "use `profile().system_calls`")]
    #[doc(hidden)]
    pub fn system_calls(&self) -> u64 {
        self.profile().system_calls()
    }

    #[deprecated(since = "0.1.1", note = "use `mmu().tlb_counters`")]
    #[doc(hidden)]
    pub fn tlb_stats(&self) -> TlbCounters {
        self.mmu().tlb_counters()
    }

    #[deprecated(since = "0.1.1", note = "use `mmu_mut().set_a20`")]
    #[doc(hidden)]
    pub fn set_a20(&mut self, open: bool) {
        self.mmu_mut().set_a20(open);
    }

    #[deprecated(since = "0.1.1", note = "use `mmu_mut().flush_tlb`")]
    #[doc(hidden)]
    pub fn flush_tlb(&mut self) {
        self.mmu_mut().flush_tlb();
    }

    #[deprecated(since = "0.1.1", note = "use `vmm().interruptibility`")]
    #[doc(hidden)]
    pub fn interruptibility(&self) -> Interruptibility {
        self.vmm().interruptibility()
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().set_interruptibility`")]
    #[doc(hidden)]
    pub fn set_interruptibility(&mut self, state: Interruptibility) {
        self.vmm_mut().set_interruptibility(state);
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().halt`")]
    #[doc(hidden)]
    pub fn halt(&mut self) {
        self.vmm_mut().halt();
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().clear_shutdown`")]
    #[doc(hidden)]
    pub fn clear_shutdown(&mut self) {
        self.vmm_mut().clear_shutdown();
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().set_fx`")]
    #[doc(hidden)]
    pub fn set_fx(&mut self, image: &[u8; 512]) {
        self.vmm_mut().set_fx(image);
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().read_msr`")]
    #[doc(hidden)]
    pub fn msr(&mut self, p: &mut dyn Platform, index: u32) -> Option<u64> {
        self.vmm_mut().read_msr(p, index)
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().write_msr`")]
    #[doc(hidden)]
    pub fn set_msr(&mut self, p: &mut dyn Platform, index: u32, value: u64) -> bool {
        self.vmm_mut().write_msr(p, index, value)
    }

    #[deprecated(since = "0.1.1", note = "use `vmm().tsc_offset`")]
    #[doc(hidden)]
    pub fn tsc_offset(&self) -> u64 {
        self.vmm().tsc_offset()
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().set_tsc_offset`")]
    #[doc(hidden)]
    pub fn set_tsc_offset(&mut self, offset: u64) {
        self.vmm_mut().set_tsc_offset(offset);
    }

    #[deprecated(since = "0.1.1", note = "use `vmm_mut().set_tsc_adjust`")]
    #[doc(hidden)]
    pub fn set_tsc_adjust(&mut self, value: u64) {
        self.vmm_mut().set_tsc_adjust(value);
    }

    #[deprecated(since = "0.1.1", note = "use `nested().vmx_state`")]
    #[doc(hidden)]
    pub fn vmx_state(&self) -> Option<VmxState> {
        self.nested().vmx_state()
    }

    #[deprecated(since = "0.1.1", note = "use `mmu_mut().set_legacy_invlpg`")]
    #[doc(hidden)]
    pub fn set_legacy_invlpg(&mut self, is_enabled: bool) {
        self.mmu_mut().set_legacy_invlpg(is_enabled);
    }

    #[deprecated(since = "0.1.1", note = "use `mmu_mut().set_speculative_walks`")]
    #[doc(hidden)]
    pub fn set_speculative_walks(&mut self, is_enabled: bool) {
        self.mmu_mut().set_speculative_walks(is_enabled);
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().add_watchpoint`")]
    #[doc(hidden)]
    pub fn watch(&mut self, watchpoint: Watchpoint) {
        self.debug_mut().add_watchpoint(watchpoint);
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().remove_watchpoint`")]
    #[doc(hidden)]
    pub fn unwatch(&mut self, watchpoint: &Watchpoint) -> bool {
        self.debug_mut().remove_watchpoint(watchpoint)
    }

    #[deprecated(since = "0.1.1", note = "use `debug_mut().set_watchpoints`")]
    #[doc(hidden)]
    pub fn set_watches(&mut self, watchpoints: &[Watchpoint]) {
        self.debug_mut().set_watchpoints(watchpoints);
    }

    #[deprecated(since = "0.1.1", note = "use `jit().hot_code`")]
    #[doc(hidden)]
    pub fn hot_code(&self) -> HotCode {
        self.jit().hot_code()
    }

    #[deprecated(since = "0.1.1", note = "use `jit_mut().translate_ahead`")]
    #[doc(hidden)]
    pub fn translate_ahead(&mut self, code: &mut HotCode, most: usize) -> usize {
        self.jit_mut().translate_ahead(code, most)
    }

    #[deprecated(since = "0.1.1", note = "use `jit_mut().preallocate`")]
    #[doc(hidden)]
    pub fn expect_guest(&mut self) {
        self.jit_mut().preallocate();
    }

    #[deprecated(since = "0.1.1", note = "use `jit().translated_block`")]
    #[doc(hidden)]
    pub fn translated_block(&self, address: u64) -> Option<u64> {
        self.jit().translated_block(address)
    }

    #[deprecated(since = "0.1.1", note = "use `jit().translation_at`")]
    #[doc(hidden)]
    pub fn translation_at(&self, address: u64) -> Option<Translation> {
        self.jit().translation_at(address)
    }

    #[deprecated(since = "0.1.1", note = "use `jit().translated_by_width`")]
    #[doc(hidden)]
    pub fn translated_by_width(&self) -> [u64; 3] {
        self.jit().translated_by_width()
    }

    #[deprecated(since = "0.1.1", note = "use `jit_mut().set_threshold`")]
    #[doc(hidden)]
    pub fn set_translation(&mut self, after: Option<u32>) {
        self.jit_mut().set_threshold(after);
    }

    #[deprecated(since = "0.1.1", note = "use `jit().counters`")]
    #[doc(hidden)]
    pub fn translator_stats(&self) -> TranslatorCounters {
        self.jit().counters()
    }

    #[deprecated(since = "0.1.1", note = "use `jit_mut().record_recent_code`")]
    #[doc(hidden)]
    pub fn watch_code(&mut self) {
        self.jit_mut().record_recent_code();
    }

    #[deprecated(since = "0.1.1", note = "use `jit().recent_code`")]
    #[doc(hidden)]
    pub fn recent_code(&self) -> HotCode {
        self.jit().recent_code()
    }
}

impl Ram {
    #[deprecated(since = "0.1.1", note = "use `restore`")]
    #[doc(hidden)]
    pub fn go_back(&self, to: Checkpoint) -> Option<usize> {
        self.restore(to)
    }

    #[deprecated(since = "0.1.1", note = "use `remove_checkpoint`")]
    #[doc(hidden)]
    pub fn forget(&self, checkpoint: Checkpoint) -> bool {
        self.remove_checkpoint(checkpoint)
    }
}

impl RemoteCode {
    #[deprecated(since = "0.1.1", note = "use `take_changes`")]
    #[doc(hidden)]
    pub fn take_news(&mut self) -> CodeNews {
        self.take_changes()
    }
}
