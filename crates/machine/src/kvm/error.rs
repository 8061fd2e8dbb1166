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
        "KVM offers no {} here, which the guest's processor has: take the dbt engine, or another host",
        .features.join(", ")
    )]
    Features {
        /// The names of the missing features.
        features: Vec<String>,
    },
    /// KVM cannot provide the guest's TSC frequency.
    #[error(
        "KVM cannot run the guest's time-stamp counter at {wanted_khz} kHz: the host's runs at {host_khz} kHz, and its processor cannot scale it; take the dbt engine"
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
        "KVM cannot hold the saved {field}: go on with the dbt engine, and save the machine at another moment"
    )]
    ToKvm {
        /// The unsupported state.
        field: &'static str,
    },
    /// A snapshot cannot represent part of KVM's state.
    #[error("a saved machine cannot hold KVM's {field}: let the guest go on, and save it later")]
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
        "this machine's guest sees the host's own processor: only a machine that was made with `KvmEngine::portable` can be saved and restored"
    )]
    Unlike,
    /// The in-kernel irqchip is required but unavailable.
    #[error("this KVM has no interrupt controllers, which a machine with APICs needs")]
    Controllers,
    /// The kernel is older than Linux 4.17.
    #[error(
        "this KVM does not hand over registers at an exit, so exits cannot be handled together: leave that out, or take a newer kernel"
    )]
    NoSyncRegs,
    /// An event was being injected at every attempt to save.
    #[error("the guest's processor is always in the middle of something: save it later")]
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
    pub(super) fn to_kvm(field: &'static str) -> Self {
        Self::ToKvm { field }
    }

    pub(super) fn from_kvm(field: &'static str) -> Self {
        Self::FromKvm { field }
    }
}
