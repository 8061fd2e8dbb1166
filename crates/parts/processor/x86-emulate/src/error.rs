//! Why an instruction was not executed.

use std::fmt;

use x86_dbt::Vector;

/// Why an instruction was not executed. RIP still points to the instruction. The completed
/// iterations of a repeated string instruction keep their effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error<E> {
    /// The instruction raises an exception, which the VMM must inject into the guest.
    #[error("the instruction raises {0}: inject this exception into the guest")]
    Exception(Exception),
    /// The VMM's own error from [`Memory`](crate::Memory).
    #[error("guest memory at linear address {address:#x} cannot be accessed")]
    Memory {
        /// The start address of the access.
        address: u64,
        /// The error that the VMM returned.
        source: E,
    },
    /// The instruction uses x87, MMX or SSE registers.
    #[error("the instruction uses vector registers: set `State::vectors` and execute it again")]
    NeedsVectors,
    /// The instruction depends on processor state that [`State`](crate::State) does not contain.
    #[error(
        "the instruction is not supported: it uses ports, system registers, descriptor tables or \
         AVX"
    )]
    Unsupported,
}

/// An exception for the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Exception {
    /// The exception vector. `vector as u8` gives its number.
    pub vector: Vector,
    /// The error code, if the exception has one.
    pub error_code: Option<u32>,
    /// The value for CR2, if the exception is a page fault.
    pub address: Option<u64>,
}

impl fmt::Display for Exception {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.vector)?;
        if let Some(code) = self.error_code {
            write!(f, " with error code {code:#x}")?;
        }
        match self.address {
            Some(address) => write!(f, " at {address:#x}"),
            None => Ok(()),
        }
    }
}
