//! Snapshot errors.

use pc_board::{SaveError, StateError};
use vm_snapshot::{OpenError, ParentError, ReadError, RefusedSection, WriteError};

use crate::kvm::KvmStateError;
use crate::stop::EngineError;

/// Why a machine cannot be saved or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MachineStateError {
    /// A device cannot be saved or restored.
    #[error(transparent)]
    Board(#[from] SaveError),
    /// A vCPU's state is not valid.
    #[error("processor {number}: {source}")]
    Processor {
        /// The vCPU's index.
        number: usize,
        /// The cause. It is part of the message, so `Error::source` does not repeat it.
        r#source: x86_dbt::InvalidState,
    },
    /// The vCPU counts differ.
    #[error("the saved machine has {saved} processors, this one has {own}")]
    Processors {
        /// The snapshot's vCPU count.
        saved: usize,
        /// This machine's vCPU count.
        own: usize,
    },
    /// The memory layouts differ.
    #[error("the saved machine and this one have different amounts of memory")]
    Memory,
    /// Rollback failed, because the checkpoint was discarded or belongs to another machine.
    #[error("this machine has no such checkpoint: it was discarded or belongs to another machine")]
    Moment,
    /// Memory cannot be shared.
    #[error("cannot create shared guest memory: {0}")]
    Share(std::io::Error),
    /// The state cannot be moved to or from KVM.
    #[error(transparent)]
    Kvm(#[from] KvmStateError),
    /// The lockstep engine does not support snapshots.
    #[error("a machine in lockstep cannot be saved: run it on one engine")]
    Lockstep,
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The snapshot file cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The snapshot file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
}

/// An error reading a snapshot file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The file cannot be opened as a snapshot.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The file has a section that this release does not support.
    #[error(transparent)]
    Section(#[from] RefusedSection),
    /// Part of the file cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The parent of an incremental snapshot is unavailable.
    #[error("the snapshot holds only what changed since another one")]
    Parent(#[from] ParentError),
    /// A section holds invalid state.
    #[error("the saved {part}: {source}")]
    State {
        /// The section's name.
        part: &'static str,
        /// The cause. It is part of the message, so `Error::source` does not repeat it.
        r#source: StateError,
    },
    /// The memory layout is invalid, or not covered by the file.
    #[error("the saved machine's memory is not valid")]
    Memory,
    /// Memory is not contiguous in the file, so it cannot be mapped.
    #[error(
        "the snapshot's memory is not contiguous and cannot be mapped; restore it, or save it for mapping"
    )]
    Scattered,
}
