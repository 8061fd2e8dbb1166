//! The x86 registers that a debugger needs.

use super::PagingMode;
use super::spec::{CR0_PG, CR4_PAE, CR4_PCIDE, EFER_LMA};
use crate::RegisterError;

/// The registers from which [`AddressSpace::x86`](crate::AddressSpace::x86) finds the page tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ControlRegisters {
    /// CR0. While PG is clear, addresses are physical.
    pub cr0: u64,
    /// CR3. A PCID and flags are ignored.
    pub cr3: u64,
    /// CR4.
    pub cr4: u64,
    /// `IA32_EFER`, or what is known in its place.
    pub efer: Efer,
}

/// What is known of `IA32_EFER`.
///
/// Dumps lack this register. Only its bit LMA matters to a debugger, because nothing else tells PAE
/// paging from 4-level paging. The type of machine in a dump's header gives that bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Efer {
    /// The register's value.
    Value(u64),
    /// The guest runs a 64-bit kernel.
    LongMode,
    /// The guest runs a 32-bit kernel.
    LegacyMode,
}

impl ControlRegisters {
    pub(crate) fn mode(&self) -> Result<PagingMode, RegisterError> {
        let efer = match self.efer {
            Efer::Value(efer) => efer,
            Efer::LongMode => EFER_LMA,
            Efer::LegacyMode => 0,
        };
        let is_long = efer & EFER_LMA != 0;
        if self.cr0 & CR0_PG == 0 {
            Ok(PagingMode::Off)
        } else if is_long && self.cr4 & CR4_PAE == 0 {
            Err(RegisterError::Contradiction(
                "long mode and a clear CR4.PAE",
            ))
        } else if !is_long && self.cr4 & CR4_PCIDE != 0 {
            Err(RegisterError::Contradiction("CR4.PCIDE outside long mode"))
        } else {
            Ok(PagingMode::new(self.cr0, self.cr4, efer))
        }
    }
}
