//! The ways in which a run ends.

use std::fmt;

use super::{MemoryFault, SystemCall};
use crate::cpu::exception::Vector;

/// Why a run ended. The next run continues at RIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[must_use = "a fault ends a run too"]
pub enum Exit {
    /// The function that was set up by [`prepare_call`](super::Emulator::prepare_call) has
    /// returned.
    Returned,
    /// The guest is at the address given to [`run_until`](super::Emulator::run_until).
    Reached,
    /// The run has executed as many instructions as it was allowed.
    InstructionLimit,
    /// A hook returned [`Action::Stop`](super::Action::Stop).
    Stopped,
    /// The instruction at RIP caused a memory fault that no hook resolved.
    MemoryFault(MemoryFault),
    /// The guest made a system call, and no system call hook is registered. RIP points to the next
    /// instruction.
    SystemCall(SystemCall),
    /// The instruction at RIP raised an exception that no hook resolved. RIP points to the
    /// instruction even for INT3. Only the trap of a single step or a data breakpoint leaves RIP at
    /// the next instruction. [`last_exception`](super::Guest::last_exception) has the details.
    ///
    /// Privileged instructions and non-canonical addresses raise [`Vector::GeneralProtection`]. A
    /// non-canonical stack access raises [`Vector::StackFault`].
    Exception(Vector),
    /// The guest executed HLT in ring 0. RIP points to the next instruction.
    Halted,
    /// The run took longer than its [timeout](super::Emulator::set_timeout).
    Timeout,
    /// Another thread has used the [kicker](super::Guest::kicker).
    Kicked,
    /// Nothing ran, because 64 runs are already waiting for their hooks.
    NestingLimit,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Returned => f.write_str("the function returned"),
            Self::Reached => f.write_str("the address was reached"),
            Self::InstructionLimit => f.write_str("the instruction limit was reached"),
            Self::Stopped => f.write_str("a hook stopped the run"),
            Self::MemoryFault(fault) => fault.fmt(f),
            Self::SystemCall(call) => write!(f, "system call without a hook ({call:?})"),
            Self::Exception(vector) => write!(f, "exception {vector:?}"),
            Self::Halted => f.write_str("the guest halted"),
            Self::Timeout => f.write_str("the timeout expired"),
            Self::Kicked => f.write_str("another thread stopped the run"),
            Self::NestingLimit => f.write_str("hooks have nested too many runs"),
        }
    }
}
