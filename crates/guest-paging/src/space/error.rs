//! Why an address space has no answer.

use crate::{Gpa, RegisterError, Unbacked};

/// Why an [`AddressSpace`](super::AddressSpace) cannot translate, read, write or list an address.
///
/// `E` is the error of the memory. If that memory is a second stage, `E` is an `AddressError` too.
/// Levels count up from the leaf on every architecture: level 1 maps the smallest pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError<E = Unbacked> {
    /// The address is not canonical, or is wider than the address space.
    #[error("{address:#x} is not canonical: it lies outside the address space")]
    NonCanonical {
        /// The address that failed.
        address: u64,
    },
    /// An entry is not present.
    #[error("{address:#x} is not mapped: its entry at level {level} from the leaf is {entry:#x}")]
    NotMapped {
        /// The address that failed.
        address: u64,
        /// The level of the entry.
        level: u8,
        /// The entry, in which a kernel may have noted where it has swapped the page to.
        entry: u64,
    },
    /// Arm's TCR disables the walks in this half of the address space.
    #[error("{address:#x} is not mapped: TCR_EL1.EPD disables its half of the address space")]
    Disabled {
        /// The address that failed.
        address: u64,
    },
    /// A table cannot be read, so it is unknown whether the address is mapped.
    #[error("the level {level} table at {table}, which translates {address:#x}, cannot be read")]
    Table {
        /// The address that failed. In a listing, it is the first one that the table translates.
        address: u64,
        /// The level of the table.
        level: u8,
        /// The physical address of the table.
        table: Gpa,
        /// The memory's error.
        source: E,
    },
    /// The address is mapped, but its memory cannot be accessed, for example because it is a
    /// device's.
    #[error("{address:#x} is mapped to {gpa}, where memory cannot be accessed")]
    Page {
        /// The address that failed.
        address: u64,
        /// Its translation.
        gpa: Gpa,
        /// The memory's error.
        source: E,
    },
    /// The registers describe no tables for this address.
    #[error("the registers describe no tables for {address:#x}")]
    Registers {
        /// The address that failed.
        address: u64,
        /// What is wrong with them.
        source: RegisterError,
    },
}

impl<E> AddressError<E> {
    /// Returns the address that failed. A read has filled its buffer up to this address.
    pub fn address(&self) -> u64 {
        match *self {
            Self::NonCanonical { address }
            | Self::NotMapped { address, .. }
            | Self::Disabled { address }
            | Self::Table { address, .. }
            | Self::Page { address, .. }
            | Self::Registers { address, .. } => address,
        }
    }
}
