//! The shape of a tree of page tables, for formats whose registers choose it at run time.

use crate::Gpa;
use crate::bits::bits;

/// Where a tree begins, and how it divides an address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Geometry {
    pub(crate) root: Gpa,
    pub(crate) levels: u8,
    /// The highest level at which an entry may map a page.
    pub(crate) top_leaf_level: u8,
    /// Base-2 logarithm of the smallest page's size.
    pub(crate) page_bits: u8,
    /// The number of address bits that index each table below the root.
    pub(crate) index_bits: u8,
    /// The number of address bits that the tree translates.
    pub(crate) input_bits: u8,
    pub(crate) address: AddressField,
}

impl Geometry {
    /// Returns the base-2 logarithm of the number of bytes that an entry at `level` covers.
    #[inline(always)]
    pub(crate) fn shift(&self, level: u8) -> u8 {
        self.page_bits + self.index_bits * (level - 1)
    }

    /// Returns the number of entries in a table. The root takes all remaining address bits, so it
    /// can be smaller or larger than the other tables.
    #[inline(always)]
    pub(crate) fn entries(&self, level: u8) -> u64 {
        if level == self.levels {
            1 << (self.input_bits - self.shift(level))
        } else {
            1 << self.index_bits
        }
    }

    /// Returns the index of the entry for `input` in a table of `level`.
    #[inline(always)]
    pub(crate) fn index(&self, input: u64, level: u8) -> u64 {
        input >> self.shift(level) & (self.entries(level) - 1)
    }
}

/// The bits of an entry that hold an address. Some formats gained their highest address bits late,
/// and keep them in the entry's low half.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AddressField {
    pub(crate) in_place: u64,
    pub(crate) displaced: u64,
    /// How far the displaced bits move to the left.
    pub(crate) displacement: u8,
}

impl AddressField {
    /// Returns the field of bits `low..=high`.
    pub(crate) const fn contiguous(low: u8, high: u8) -> Self {
        Self {
            in_place: bits(low, high),
            displaced: 0,
            displacement: 0,
        }
    }

    #[inline(always)]
    pub(crate) fn of(&self, entry: u64) -> u64 {
        entry & self.in_place | (entry & self.displaced) << self.displacement
    }
}
