//! Shadow page-table entries.

use core::fmt;

use super::store::TableId;
use crate::address::Hpa;
use crate::x86::spec::{
    ACCESSED, ADDRESS, DIRTY, KEY_SHIFT, NO_EXECUTE, PAGE_SIZE, PRESENT, USER, WRITE,
};

/// A shadow page-table entry. It uses the x86 hardware format, except that a non-leaf entry holds
/// the child's [`TableId`] in place of a frame number.
///
/// The accessed flag is always set, and writable leaves are always dirty, so the processor never
/// has to write to a shadow table. The exception is the root of a 32-bit guest. Its four entries
/// are PAE PDPTEs, which have no flags or permission bits and do not restrict access.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct ShadowEntry(u64);

impl ShadowEntry {
    /// Not present.
    pub(crate) const ABSENT: Self = Self(0);

    pub(super) fn table(child: TableId, rights: u64) -> Self {
        Self(PRESENT | ACCESSED | rights & RIGHTS | u64::from(child.0) << 12)
    }

    /// Creates a PAE PDPTE. Its permission, accessed and dirty bits are reserved and stay clear
    /// (SDM table 4-8).
    pub(super) fn pdpte(child: TableId) -> Self {
        Self(PRESENT | u64::from(child.0) << 12)
    }

    /// Creates a leaf entry. The caller must clear W in `rights` if writes have to trap.
    pub(super) fn page(frame: Hpa, rights: u64, key: u8, large: bool) -> Self {
        let mut entry = PRESENT | ACCESSED | rights & RIGHTS | frame.0 & ADDRESS;
        entry |= u64::from(key) << KEY_SHIFT;
        if entry & WRITE != 0 {
            entry |= DIRTY;
        }
        if large {
            entry |= PAGE_SIZE;
        }
        Self(entry)
    }

    pub(super) fn read_only(self) -> Self {
        Self(self.0 & !(WRITE | DIRTY))
    }

    pub(super) const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the raw entry. In a non-leaf entry, the address field holds a table ID.
    #[inline]
    pub const fn bits(self) -> u64 {
        self.0
    }

    /// Returns whether the entry is present.
    #[inline]
    pub(crate) const fn is_present(self) -> bool {
        self.0 & PRESENT != 0
    }

    /// Returns whether the entry maps a page, given that it is at `level`.
    #[inline]
    pub(crate) const fn is_page(self, level: u8) -> bool {
        self.is_present() && (level == 1 || self.0 & PAGE_SIZE != 0)
    }

    /// Returns whether the entry permits writes.
    #[inline]
    pub(crate) const fn is_writable(self) -> bool {
        self.0 & WRITE != 0
    }

    /// Returns whether the entry permits user-mode accesses.
    #[inline]
    pub(crate) const fn is_user(self) -> bool {
        self.0 & USER != 0
    }

    /// Returns whether the entry permits fetches.
    #[inline]
    pub(crate) const fn is_executable(self) -> bool {
        self.0 & NO_EXECUTE == 0
    }

    /// Returns the protection key of a leaf entry.
    #[inline]
    pub(crate) const fn key(self) -> u8 {
        (self.0 >> KEY_SHIFT & 15) as u8
    }

    /// Returns the host physical address of the page.
    #[inline]
    pub(crate) const fn frame(self) -> Hpa {
        Hpa(self.0 & ADDRESS)
    }

    /// Returns the child table of a non-leaf entry.
    #[inline]
    pub(crate) const fn child(self) -> TableId {
        TableId((self.0 >> 12 & 0xffff_ffff) as u32)
    }

    /// Returns whether `other` has the same target as `self` and permits everything that `self`
    /// permits. Always true if `self` is not present.
    pub(super) fn is_subset_of(self, other: Self) -> bool {
        const TARGET_MASK: u64 = ADDRESS | PAGE_SIZE | 15 << KEY_SHIFT;
        !self.is_present()
            || other.is_present()
                && self.0 & TARGET_MASK == other.0 & TARGET_MASK
                && granted_rights(self.0) & !granted_rights(other.0) == 0
    }
}

/// Returns the entry's permission bits with no-execute inverted, so that a set bit always grants
/// access.
const fn granted_rights(entry: u64) -> u64 {
    (entry ^ NO_EXECUTE) & RIGHTS
}

impl fmt::Debug for ShadowEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ShadowEntry({:#x})", self.0)
    }
}

/// The permission bits of an entry.
pub(super) const RIGHTS: u64 = WRITE | USER | NO_EXECUTE;
/// The permission bits of an entry that denies nothing.
pub(super) const ALL_RIGHTS: u64 = WRITE | USER;
