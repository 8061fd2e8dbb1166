//! Exit clustering. When a VM exit is closely followed by more instructions that would exit, the
//! VMM interprets the code up to the last of them before it re-enters the guest.

mod interpreter;

use guest_boot::StartState;
use guest_boot::kernel::Ram;
use kvm_ioctls::{Cap, Kvm, SyncReg};
use pc_board::{Board, Chipset};
use x86_dbt::InterruptSource;
use x86_dbt::vmm::ClusterPolicy;

use super::error::KvmStateError;
use super::{Controllers, ExitOutcome, KvmEngine, RFLAGS_IF, board_has_nmi, kvm_error_for_step};
use crate::stop::EngineError;
pub(super) use interpreter::Clusters;
use kvm_state::processor::is_delivering;

/// Statistics of [exit clustering](super::KvmEngine::with_clusters).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterCounters {
    /// PIO and MMIO exits taken.
    pub exits: u64,
    /// Exits avoided by interpreting the access.
    pub saved: u64,
    /// Clusters interpreted.
    pub clusters: u64,
    /// Instructions interpreted.
    pub instructions: u64,
}

impl KvmEngine {
    /// Like [`new`](Self::new), but with the user-space irqchip and exit clustering under `policy`.
    /// Drivers and firmware access devices in bursts, and one exit costs as much as many
    /// interpreted instructions. Clustering is transparent to the guest.
    ///
    /// # Errors
    ///
    /// As `new`, and [`KvmStateError::NoSyncRegs`] on kernels before Linux 4.17.
    pub fn with_clusters(
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
        policy: ClusterPolicy,
    ) -> Result<Self, KvmStateError> {
        let mut engine = Self::new(ram, start, chipset, Controllers::Board)?;
        let kvm = Kvm::new().map_err(kvm_error_for_step("open /dev/kvm"))?;
        if !kvm.check_extension(Cap::SyncRegs) {
            return Err(KvmStateError::NoSyncRegs);
        }
        engine.hide_protection_keys()?;
        for registers in [
            SyncReg::Register,
            SyncReg::SystemRegister,
            SyncReg::VcpuEvents,
        ] {
            engine.vcpu.set_sync_valid_reg(registers);
        }
        engine.clusters = Some(Box::new(Clusters::new(ram, policy)?));
        Ok(engine)
    }

    /// Exit clustering statistics, or `None` if clustering is disabled.
    #[must_use]
    pub fn cluster_counters(&self) -> Option<ClusterCounters> {
        let clusters = self.clusters.as_ref()?;
        Some(ClusterCounters {
            exits: self.accesses,
            ..clusters.counters
        })
    }

    /// Hides PKU and PKS, because the registers synced at an exit lack the keys' access rights.
    fn hide_protection_keys(&self) -> Result<(), EngineError> {
        let cpuid = self.vcpu.get_cpuid2(kvm_bindings::KVM_MAX_CPUID_ENTRIES);
        let mut cpuid = cpuid.map_err(kvm_error_for_step("read CPUID"))?;
        for entry in cpuid.as_mut_slice() {
            if (entry.function, entry.index) == (7, 0) {
                entry.ecx &= !(ECX_PKU | ECX_PKS);
            }
        }
        self.vcpu
            .set_cpuid2(&cpuid)
            .map_err(kvm_error_for_step("set CPUID"))
    }

    /// Interprets the instructions after a device access if another access follows closely.
    pub(super) fn interpret_after_exit(
        &mut self,
        clusters: &mut Clusters,
        is_mmio: bool,
        board: &mut Board,
    ) -> Result<ExitOutcome, EngineError> {
        let before = self.vcpu.sync_regs();
        let has_interrupts = before.regs.rflags & RFLAGS_IF != 0;
        let waits = has_interrupts && board.interrupt_pending() || board_has_nmi(board);
        if waits
            || board.outcome().is_some()
            || !clusters.should_scan(&before.sregs, before.regs.rip)
        {
            return Ok(ExitOutcome::Handled);
        }
        self.complete_pending_io(board)?;
        let now = self.vcpu.sync_regs();
        let debug = self.vcpu.get_debug_regs();
        let has_breakpoints = debug
            .map_err(kvm_error_for_step("read debug registers"))?
            .dr7
            & 0xff
            != 0;
        if has_breakpoints || is_delivering(&now.events) || now.events.smi.smm != 0 {
            return Ok(ExitOutcome::Handled);
        }
        let left = interpreter::ExitState {
            from: before.regs.rip,
            regs: &now.regs,
            sregs: &now.sregs,
        };
        if let Some(regs) = clusters.interpret_after_exit(left, is_mmio, board, self.started) {
            self.vcpu.sync_regs_mut().regs = regs;
            self.vcpu.set_sync_dirty_reg(SyncReg::Register);
        }
        Ok(ExitOutcome::Handled)
    }
}

const ECX_PKU: u32 = 1 << 3;
const ECX_PKS: u32 = 1 << 31;
