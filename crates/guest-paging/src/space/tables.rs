//! What a debugger needs of each format: whether an entry is present, where it leads, and what it
//! grants.

use crate::arm::descriptor;
use crate::ept::context as ept;
use crate::geometry::{AddressField, Geometry};
use crate::x86::spec::{ADDRESS_4M, ADDRESS_4M_HIGH, NO_EXECUTE, PAGE_SIZE, PRESENT, USER, WRITE};
use crate::{Gpa, Rights};

/// A tree of page tables.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tables {
    pub(super) geometry: Geometry,
    pub(super) format: Format,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Format {
    /// 32-bit paging, the only format with 32-bit entries.
    Legacy,
    Pae,
    LongMode,
    Ept,
    Arm(descriptor::Controls),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryKind {
    Absent,
    Table,
    Leaf,
}

impl Tables {
    /// Calls `work` with these tables. For 4-level paging it passes constants instead, so that the
    /// compiler makes a copy of an inlined `work` that decodes no format.
    #[inline(always)]
    pub(super) fn specialized<T>(&self, mut work: impl FnMut(&Self) -> T) -> T {
        if matches!(self.format, Format::LongMode) && self.geometry.levels == 4 {
            work(&Self {
                geometry: long_mode_geometry(self.geometry.root, 4),
                format: Format::LongMode,
            })
        } else {
            work(self)
        }
    }

    #[inline(always)]
    pub(super) fn has_32_bit_entries(&self) -> bool {
        matches!(self.format, Format::Legacy)
    }

    /// Returns the bits of which a present entry has at least one.
    #[inline(always)]
    pub(super) fn presence_bits(&self) -> u64 {
        match self.format {
            Format::Legacy | Format::Pae | Format::LongMode => PRESENT,
            Format::Ept => ept::RIGHTS,
            Format::Arm(_) => descriptor::VALID,
        }
    }

    /// Returns the bits in which two level 1 entries must agree to have the same validity, the same
    /// rights and the same displaced address bits.
    pub(super) fn attribute_bits(&self) -> u64 {
        match self.format {
            Format::Legacy | Format::Pae | Format::LongMode => PRESENT | WRITE | USER | NO_EXECUTE,
            Format::Ept => ept::RIGHTS,
            Format::Arm(_) => !self.geometry.address.in_place,
        }
    }

    #[inline(always)]
    pub(super) fn kind(&self, level: u8, entry: u64) -> EntryKind {
        let is_present;
        let is_leaf;
        if let Format::Arm(_) = self.format {
            is_present = descriptor::is_valid(&self.geometry, level, entry);
            is_leaf = descriptor::is_leaf(level, entry);
        } else {
            let is_large = level <= self.geometry.top_leaf_level && entry & PAGE_SIZE != 0;
            is_present = entry & self.presence_bits() != 0;
            is_leaf = level == 1 || is_large;
        }
        if !is_present {
            EntryKind::Absent
        } else if is_leaf {
            EntryKind::Leaf
        } else {
            EntryKind::Table
        }
    }

    /// Returns the table that `entry` references.
    #[inline(always)]
    pub(super) fn table(&self, entry: u64) -> Gpa {
        Gpa(self.geometry.address.of(entry))
    }

    /// Returns the bits of a leaf at `level` that hold its page's address.
    #[inline(always)]
    pub(super) fn page_address(&self, level: u8) -> AddressField {
        if self.has_32_bit_entries() && level == 2 {
            return AddressField {
                in_place: ADDRESS_4M.into(),
                displaced: ADDRESS_4M_HIGH.into(),
                displacement: 32 - 13,
            };
        }
        AddressField {
            in_place: self.geometry.address.in_place & u64::MAX << self.geometry.shift(level),
            ..self.geometry.address
        }
    }

    /// Returns the restrictions that an entry imposes on the tables below it. Those of several
    /// levels combine by a bitwise or.
    #[inline(always)]
    pub(super) fn restrictions(&self, level: u8, entry: u64) -> u64 {
        match self.format {
            // A PDPTE has no permissions.
            Format::Pae if level == 3 => 0,
            Format::Legacy | Format::Pae | Format::LongMode => x86_restrictions(entry),
            Format::Ept => !entry & ept::RIGHTS,
            Format::Arm(controls) => controls.restrictions(entry),
        }
    }

    /// Returns what `leaf` grants, under the `restrictions` of the entries above it.
    #[inline(always)]
    pub(super) fn rights(&self, restrictions: u64, leaf: u64) -> Rights {
        match self.format {
            Format::Legacy | Format::Pae | Format::LongMode => {
                let denied = restrictions | x86_restrictions(leaf);
                let rights = Rights::kernel(true, denied & WRITE == 0, denied & NO_EXECUTE == 0);
                if denied & USER == 0 {
                    rights.shared_with_user()
                } else {
                    rights
                }
            }
            Format::Ept => {
                let grants = |right| leaf & !restrictions & right != 0;
                Rights::kernel(grants(ept::READ), grants(ept::WRITE), grants(ept::EXECUTE))
                    .shared_with_user()
            }
            Format::Arm(controls) => controls.rights(restrictions, leaf),
        }
    }
}

#[inline(always)]
pub(super) fn long_mode_geometry(root: Gpa, levels: u8) -> Geometry {
    Geometry {
        root,
        levels,
        top_leaf_level: 3,
        page_bits: 12,
        index_bits: 9,
        input_bits: 12 + 9 * levels,
        address: AddressField::contiguous(12, 51),
    }
}

#[inline(always)]
fn x86_restrictions(entry: u64) -> u64 {
    !entry & (WRITE | USER) | entry & NO_EXECUTE
}
