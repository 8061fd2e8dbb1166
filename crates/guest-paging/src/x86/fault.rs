//! The page fault delivered to the guest.

use core::fmt;

use super::access::{Access, AccessKind};
use crate::Gva;

bitflags::bitflags! {
    /// The error code that #PF pushes (SDM 4.7).
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct ErrorCode: u32 {
        /// P: the fault was caused by a protection violation or a reserved bit, rather than by a
        /// non-present entry.
        const PRESENT = 1 << 0;
        /// W/R: the access was a write.
        const WRITE = 1 << 1;
        /// U/S: the access was a user-mode access.
        const USER = 1 << 2;
        /// RSVD: a reserved bit was set in an entry.
        const RESERVED = 1 << 3;
        /// I/D: the access was an instruction fetch. This is only reported if SMEP is enabled, or
        /// if both PAE and NXE are.
        const FETCH = 1 << 4;
        /// PK: the protection key does not allow the access.
        const PROTECTION_KEY = 1 << 5;
    }
}

/// A #PF to deliver to the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PageFault {
    /// The error code on the guest's stack.
    pub error_code: ErrorCode,
    /// The value of CR2: the linear address passed to the walk.
    pub cr2: Gva,
}

impl fmt::Display for PageFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "page fault at {}, error code {:#x}",
            self.cr2,
            self.error_code.bits()
        )
    }
}

impl ErrorCode {
    /// Returns the error code bits that describe the access itself.
    pub(super) fn from_access(access: Access, fetch_is_reported: bool) -> Self {
        let mut code = Self::empty();
        code.set(Self::WRITE, access.kind == AccessKind::Write);
        code.set(Self::USER, access.is_user());
        code.set(
            Self::FETCH,
            access.kind == AccessKind::Fetch && fetch_is_reported,
        );
        code
    }
}
