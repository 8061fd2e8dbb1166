//! The descriptors in Arm's translation tables (D8.3), and the permissions that they grant (D8.4).

use crate::Rights;
use crate::geometry::Geometry;

/// The register settings that change what a descriptor grants.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Controls {
    pub(super) is_stage_2: bool,
    /// HA: a walk sets the access flag, instead of faulting.
    pub(super) hardware_access: bool,
    /// HA and HD: a write makes a read-only descriptor writable if its DBM bit is set.
    pub(super) hardware_dirty: bool,
    /// HPD is clear, so table descriptors restrict everything below them.
    pub(super) hierarchical: bool,
    /// WXN: writable pages are not executable.
    pub(super) write_excludes_execute: bool,
}

impl Controls {
    /// Returns the restrictions that the descriptor of a table imposes.
    #[inline]
    pub(crate) fn restrictions(self, table: u64) -> u64 {
        if self.hierarchical {
            table & (PXN_TABLE | UXN_TABLE | AP_TABLE_NO_EL0 | AP_TABLE_READ_ONLY)
        } else {
            0
        }
    }

    /// Returns what `leaf` grants, under the `restrictions` of the tables above it.
    #[inline]
    pub(crate) fn rights(self, restrictions: u64, leaf: u64) -> Rights {
        let becomes_writable = self.hardware_dirty && leaf & DBM != 0;
        if self.is_stage_2 {
            let writable = leaf & S2AP_WRITE != 0 || becomes_writable;
            // Without `FEAT_XNX`, only XN[1] controls execution.
            let rights = Rights::kernel(leaf & S2AP_READ != 0, writable, leaf & UXN == 0);
            return rights.shared_with_user();
        }
        let leaf_is_writable = leaf & AP_READ_ONLY == 0 || becomes_writable;
        let writable = leaf_is_writable && restrictions & AP_TABLE_READ_ONLY == 0;
        let user_reads = leaf & AP_EL0 != 0 && restrictions & AP_TABLE_NO_EL0 == 0;
        let user_writes = user_reads && writable;
        // A page that is writable at EL0 is never executable at EL1.
        let kernel_never_executes = leaf & PXN != 0
            || restrictions & PXN_TABLE != 0
            || user_writes
            || self.write_excludes_execute && writable;
        let user_never_executes = leaf & UXN != 0
            || restrictions & UXN_TABLE != 0
            || self.write_excludes_execute && user_writes;
        let mut rights = Rights::kernel(true, writable, !kernel_never_executes);
        rights.set(Rights::USER_READ, user_reads);
        rights.set(Rights::USER_WRITE, user_writes);
        rights.set(Rights::USER_EXECUTE, !user_never_executes);
        rights
    }

    /// Returns `leaf` with the flags that hardware sets for a permitted access.
    pub(super) fn mark(self, leaf: u64, is_write: bool) -> u64 {
        let accessed = if self.hardware_access {
            leaf | ACCESS_FLAG
        } else {
            leaf
        };
        // Arm has no separate dirty bit: a page becomes dirty by becoming writable.
        let becomes_dirty = is_write && self.hardware_dirty && leaf & DBM != 0;
        if !becomes_dirty {
            accessed
        } else if self.is_stage_2 {
            accessed | S2AP_WRITE
        } else {
            accessed & !AP_READ_ONLY
        }
    }
}

/// Returns whether `descriptor` maps a page or a block, or references a table.
#[inline]
pub(crate) fn is_valid(geometry: &Geometry, level: u8, descriptor: u64) -> bool {
    let may_be_block = (2..=geometry.top_leaf_level).contains(&level);
    descriptor & VALID != 0 && (descriptor & TABLE_OR_PAGE != 0 || may_be_block)
}

/// Returns whether a valid `descriptor` maps a page or a block.
#[inline]
pub(crate) fn is_leaf(level: u8, descriptor: u64) -> bool {
    level == 1 || descriptor & TABLE_OR_PAGE == 0
}

pub(crate) const VALID: u64 = 1 << 0;
const TABLE_OR_PAGE: u64 = 1 << 1;
const AP_EL0: u64 = 1 << 6;
const AP_READ_ONLY: u64 = 1 << 7;
const S2AP_READ: u64 = 1 << 6;
const S2AP_WRITE: u64 = 1 << 7;
pub(super) const ACCESS_FLAG: u64 = 1 << 10;
const DBM: u64 = 1 << 51;
const PXN: u64 = 1 << 53;
/// Unprivileged execute-never. In stage 2 this bit is `XN[1]`.
const UXN: u64 = 1 << 54;
const PXN_TABLE: u64 = 1 << 59;
const UXN_TABLE: u64 = 1 << 60;
const AP_TABLE_NO_EL0: u64 = 1 << 61;
const AP_TABLE_READ_ONLY: u64 = 1 << 62;
