//! The accesses that page tables grant, in terms that fit every architecture.

use core::fmt::{self, Write};

bitflags::bitflags! {
    /// The accesses that the entries on the way to a page grant together.
    ///
    /// Controls that a kernel applies on top of its tables are left out: CR0.WP, SMEP, SMAP and
    /// protection keys on x86, and PAN and E0PD on Arm. A second stage grants the kernel and the
    /// user the same.
    ///
    /// It displays as `rw- r--`, with the kernel's rights first.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Rights: u8 {
        /// The kernel (CPL 0, or EL1) may read.
        const KERNEL_READ = 1 << 0;
        /// The kernel may write.
        const KERNEL_WRITE = 1 << 1;
        /// The kernel may execute.
        const KERNEL_EXECUTE = 1 << 2;
        /// A user program (CPL 3, or EL0) may read.
        const USER_READ = 1 << 3;
        /// A user program may write.
        const USER_WRITE = 1 << 4;
        /// A user program may execute.
        const USER_EXECUTE = 1 << 5;
    }
}

impl Rights {
    #[inline(always)]
    pub(crate) fn kernel(read: bool, write: bool, execute: bool) -> Self {
        Self::from_bits_retain(u8::from(read) | u8::from(write) << 1 | u8::from(execute) << 2)
    }

    /// Grants the user each right that the kernel has.
    #[inline(always)]
    pub(crate) fn shared_with_user(self) -> Self {
        Self::from_bits_retain(self.bits() | self.bits() << 3)
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (right, letter) in Self::all().iter().zip("rwxrwx".chars()) {
            if right == Self::USER_READ {
                f.write_char(' ')?;
            }
            f.write_char(if self.contains(right) { letter } else { '-' })?;
        }
        Ok(())
    }
}
