//! Exits handled together: after one, the host looks at the instructions that follow, and if
//! another will exit soon, it interprets all up to there before it enters the guest again.

mod interpreter;

use guest_boot::StartState;
use guest_boot::kernel::Ram;
use kvm_ioctls::{Cap, Kvm, SyncReg};
use pc_board::{Board, Chipset};
use x86_dbt::{ClusterPolicy, InterruptSource};

use super::error::KvmStateError;
use super::{Controllers, ExitOutcome, KvmEngine, RFLAGS_IF, board_has_nmi, failed};
use crate::stop::EngineError;
pub(super) use interpreter::Clusters;
use kvm_state::processor::is_delivering;

/// How the exits to devices were handled, of a machine that [handles them
/// together](super::KvmEngine::with_clusters).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterCounters {
    /// Times that the guest left its processor for a port or a device's memory.
    pub exits: u64,
    /// Accesses that were interpreted after one of those: each would have been an exit.
    pub saved: u64,
    /// Times that instructions after an exit were interpreted.
    pub clusters: u64,
    /// Instructions in them.
    pub instructions: u64,
}

impl KvmEngine {
    /// A virtual machine as [`new`](Self::new) makes it, with the board's controllers, whose exits
    /// to devices are handled together where `policy` finds them near each other: drivers and
    /// firmware come to devices in runs, and an exit costs as much as many interpreted
    /// instructions. The guest cannot tell.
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
        let kvm = Kvm::new().map_err(failed("open /dev/kvm"))?;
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

    /// How many exits to devices there were, and how many more there would have been; `None` for a
    /// machine that handles each by itself.
    #[must_use]
    pub fn cluster_counters(&self) -> Option<ClusterCounters> {
        let clusters = self.clusters.as_ref()?;
        Some(ClusterCounters {
            exits: self.accesses,
            ..clusters.counters
        })
    }

    /// Protection keys have rights that no exit tells.
    fn hide_protection_keys(&self) -> Result<(), EngineError> {
        let cpuid = self.vcpu.get_cpuid2(kvm_bindings::KVM_MAX_CPUID_ENTRIES);
        let mut cpuid = cpuid.map_err(failed("read CPUID"))?;
        for entry in cpuid.as_mut_slice() {
            if (entry.function, entry.index) == (7, 0) {
                entry.ecx &= !(ECX_PKU | ECX_PKS);
            }
        }
        self.vcpu.set_cpuid2(&cpuid).map_err(failed("set CPUID"))
    }

    /// After an access to a device: interprets what follows, if that is another one soon.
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
        let has_breakpoints = debug.map_err(failed("read debug registers"))?.dr7 & 0xff != 0;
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
