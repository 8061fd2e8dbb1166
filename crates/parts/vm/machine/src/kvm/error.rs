//! Errors in moving state between KVM and the emulator.

use pc_board::StateError;

use crate::dbt::V3Error;
use crate::snapshot::MachineStateError;
use crate::stop::EngineError;

/// An error creating, saving or restoring a KVM VM.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KvmStateError {
    /// A KVM operation failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The host lacks features of the guest's CPU model.
    #[error(
        "this host's KVM lacks {}, which the guest's CPU model requires; use the dbt engine or another host",
        .features.join(", ")
    )]
    Features {
        /// The names of the missing features.
        features: Vec<String>,
    },
    /// KVM cannot provide the guest's TSC frequency.
    #[error(
        "KVM cannot run the guest's time-stamp counter at {wanted_khz} kHz: the host's runs at {host_khz} kHz, and its CPU lacks TSC scaling; use the dbt engine"
    )]
    Tsc {
        /// The guest's TSC frequency.
        wanted_khz: u32,
        /// The host's TSC frequency.
        host_khz: u32,
        /// The ioctl's error.
        source: kvm_ioctls::Error,
    },
    /// KVM cannot represent part of the snapshot.
    #[error(
        "KVM cannot hold the saved {field}; resume on the dbt engine and take another snapshot"
    )]
    ToKvm {
        /// The unsupported state.
        field: &'static str,
    },
    /// A snapshot cannot represent part of KVM's state.
    #[error("a snapshot cannot hold KVM's {field}; resume the guest and save it later")]
    FromKvm {
        /// The unsupported state.
        field: &'static str,
    },
    /// KVM rejected an MSR write.
    #[error("KVM refuses MSR {index:#x}, which the guest has set to {value:#x}")]
    Msr {
        /// The MSR index.
        index: u32,
        /// The guest's value.
        value: u64,
    },
    /// The VM exposes the host's CPUID, so its state is not portable.
    #[error(
        "cannot save or restore a VM that exposes the host's CPUID; create it with `KvmEngine::portable`"
    )]
    Unlike,
    /// The in-kernel irqchip is required but unavailable.
    #[error(
        "this KVM has no in-kernel irqchip, which a machine with APICs needs; use the dbt engine"
    )]
    Controllers,
    /// KVM lacks `KVM_CAP_SYNC_REGS`, which was added in Linux 4.17.
    #[error(
        "this KVM lacks KVM_CAP_SYNC_REGS, which exit clustering needs; disable clustering or use a newer kernel"
    )]
    NoSyncRegs,
    /// The vCPU cannot be saved or restored, because an event is still being injected.
    #[error("cannot save or restore the vCPU while an event is being injected; try again later")]
    Busy,
    /// The host CPU lacks x86-64-v3.
    #[error(transparent)]
    V3(#[from] V3Error),
    /// The saved device state is invalid.
    #[error("the saved board: {0}")]
    Board(StateError),
}

impl From<StateError> for KvmStateError {
    fn from(error: StateError) -> Self {
        Self::Board(error)
    }
}

impl From<kvm_state::Foreign> for KvmStateError {
    fn from(error: kvm_state::Foreign) -> Self {
        match error {
            kvm_state::Foreign::FromKvm(field) => Self::FromKvm { field },
            kvm_state::Foreign::ToKvm(field) => Self::ToKvm { field },
        }
    }
}

impl From<kvm_state::Foreign> for MachineStateError {
    fn from(error: kvm_state::Foreign) -> Self {
        KvmStateError::from(error).into()
    }
}

impl KvmStateError {
    pub(super) fn unsupported_by_kvm(field: &'static str) -> Self {
        Self::ToKvm { field }
    }

    pub(super) fn unsupported_by_snapshot(field: &'static str) -> Self {
        Self::FromKvm { field }
    }
}
