//! The error for registers that describe no page tables.

/// Why a set of registers describes no tables that can be walked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// A field that selects the size or the depth of the tables has a value that is out of range.
    #[error("{field} is {value}, which is out of range; check that the guest has set it")]
    OutOfRange {
        /// The register and its field, as the architecture's manual names them.
        field: &'static str,
        /// The field's value.
        value: u8,
    },
    /// `SCTLR_EL1.EE` selects big-endian tables.
    #[error("SCTLR_EL1.EE is set, and only little-endian tables are supported")]
    BigEndian,
    /// The registers combine settings that a processor refuses.
    #[error("no processor runs with {0}; check the registers' values")]
    Contradiction(&'static str),
}
