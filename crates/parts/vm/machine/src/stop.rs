//! Stop reasons and engine errors.

use std::io;

use pc_board::Outcome;

/// Why a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Stop {
    /// The guest asked the board to stop.
    Outcome(Outcome),
    /// A triple fault, which resets a real PC.
    Shutdown,
    /// HLT with nothing that could ever wake the vCPU.
    Halted,
    /// The time limit expired.
    TimeLimit,
}

/// Why an engine cannot run.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// A KVM ioctl failed.
    #[cfg(feature = "kvm")]
    #[error("KVM cannot {step}")]
    Kvm {
        /// The operation that failed.
        step: &'static str,
        /// The ioctl's error.
        source: kvm_ioctls::Error,
    },
    /// Guest memory cannot be pinned for the emulator.
    #[error("guest memory cannot be pinned")]
    Ram(#[source] x86_dbt::RamError),
    /// Executable memory cannot be allocated.
    #[error("cannot allocate executable memory")]
    Stubs(#[source] io::Error),
    /// Guest memory has no host address.
    #[error("guest memory cannot be mapped")]
    Memory(#[source] vm_memory::GuestMemoryError),
    /// The vCPU exited for a reason that the engine does not handle.
    #[error("KVM stopped with {exit} at rip {rip:#x}")]
    Exit {
        /// KVM's exit.
        exit: String,
        /// The guest's RIP at the exit.
        rip: u64,
    },
    /// Translated code and the interpreter disagree.
    #[error(
        "the translator differs from the interpreter between instructions {from} and {to}:\n{difference}"
    )]
    Diverged {
        /// Instructions retired when both still agreed.
        from: u64,
        /// Instructions retired when the mismatch was found.
        to: u64,
        /// A description of the mismatch.
        difference: String,
    },
    /// The vCPU kick signal cannot be set up.
    #[error("cannot set up the vCPU kick signal")]
    Signal(#[source] io::Error),
}
