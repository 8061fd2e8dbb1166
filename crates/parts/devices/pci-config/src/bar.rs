//! Base address registers (PCI 3.0, 6.2.5).

use crate::registers::*;

/// The kind of address range that a base address register claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum BarKind {
    /// I/O ports.
    Io,
    /// Memory below 4 GiB.
    Memory32 {
        /// Reads have no side effects.
        prefetchable: bool,
    },
    /// Memory at any address; uses two registers.
    Memory64 {
        /// Reads have no side effects.
        prefetchable: bool,
    },
}

/// A base address register as the guest has programmed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bar {
    /// First address; a multiple of `size`.
    pub address: u64,
    /// Length in bytes, a power of two.
    pub size: u64,
    /// Kind of the range.
    pub kind: BarKind,
    /// Whether the command register enables accesses of this kind.
    pub enabled: bool,
}

/// Why a base address register cannot be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BarError {
    /// The index must be 0 to 5, and a 64-bit register also needs the next one.
    #[error(
        "base address register {index} does not exist, or the next one that it needs is not free"
    )]
    Index {
        /// The requested index.
        index: usize,
    },
    /// Another BAR uses the register.
    #[error("base address register {index} is already in use")]
    Taken {
        /// The requested index.
        index: usize,
    },
    /// The size is not a power of two, or is out of range. Valid sizes are 4 to 256 for I/O, 16
    /// bytes to 2 GiB for 32-bit memory, and 16 bytes to 2^63 for 64-bit memory.
    #[error(
        "a base address register of this kind cannot have {size:#x} bytes: use a power of two in its range"
    )]
    Size {
        /// The requested size.
        size: u64,
    },
}

/// The initial values and writable bits of a BAR's low and high registers.
pub(crate) struct Layout {
    pub(crate) flags: u32,
    pub(crate) writable: [u32; 2],
    pub(crate) registers: usize,
}

impl BarKind {
    pub(crate) fn layout(self, size: u64) -> Result<Layout, BarError> {
        let (smallest, largest, flags) = match self {
            Self::Io => (4, 256, BAR_IO),
            Self::Memory32 { prefetchable } => (16, 1 << 31, prefetch_flag(prefetchable)),
            Self::Memory64 { prefetchable } => {
                (16, 1 << 63, BAR_64_BIT | prefetch_flag(prefetchable))
            }
        };
        if !size.is_power_of_two() || !(smallest..=largest).contains(&size) {
            return Err(BarError::Size { size });
        }
        let mask = (!(size - 1)).to_le_bytes();
        let [a, b, c, d, e, f, g, h] = mask;
        let writable = [
            u32::from_le_bytes([a, b, c, d]),
            u32::from_le_bytes([e, f, g, h]),
        ];
        let registers = if matches!(self, Self::Memory64 { .. }) {
            2
        } else {
            1
        };
        Ok(Layout {
            flags,
            writable,
            registers,
        })
    }
}

fn prefetch_flag(prefetchable: bool) -> u32 {
    if prefetchable { BAR_PREFETCHABLE } else { 0 }
}
