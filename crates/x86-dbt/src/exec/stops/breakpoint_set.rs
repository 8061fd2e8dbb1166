//! The set of breakpoint addresses. The run loop queries it for each block, so a small Bloom-style
//! filter answers most queries.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

const WORDS: usize = 64;

#[derive(Debug)]
pub(super) struct BreakpointSet {
    all: BTreeSet<u64>,
    /// A hashed bitmap of the breakpoint addresses; it may give false positives.
    filter: [u64; WORDS],
}

impl Default for BreakpointSet {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl BreakpointSet {
    pub(super) fn new(addresses: &[u64]) -> Self {
        let mut new = Self {
            all: BTreeSet::default(),
            filter: [0; WORDS],
        };
        for &address in addresses {
            new.insert(address);
        }
        new
    }

    /// Returns whether `address` was absent.
    pub(super) fn insert(&mut self, address: u64) -> bool {
        let (word, bit) = filter_position(address);
        self.filter[word] |= 1 << bit;
        self.all.insert(address)
    }

    /// Returns whether `address` was present.
    pub(super) fn remove(&mut self, address: u64) -> bool {
        // The filter bit stays set, because another address may share it.
        self.all.remove(&address)
    }

    #[inline(always)]
    pub(super) fn has(&self, address: u64) -> bool {
        let (word, bit) = filter_position(address);
        self.filter[word] >> bit & 1 != 0 && self.all.contains(&address)
    }

    #[inline(always)]
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn has_any(&self, addresses: RangeInclusive<u64>) -> bool {
        self.all.range(addresses).next().is_some()
    }

    /// Returns the addresses that `before` does not contain.
    pub(super) fn new_since(&self, before: &Self) -> Vec<u64> {
        self.all.difference(&before.all).copied().collect()
    }
}

/// Returns the word and bit index of `address` in the filter. The hash mixes in higher bits,
/// because function addresses are aligned.
#[inline(always)]
fn filter_position(address: u64) -> (usize, u64) {
    let mixed = address ^ address >> 4 ^ address >> 12;
    ((mixed >> 6) as usize % WORDS, mixed % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_collisions_are_resolved() {
        let mut addresses = BreakpointSet::new(&[0x1000, 0x1010]);
        let other = (0x2000..).find(|&other| filter_position(other) == filter_position(0x1000));
        assert!(addresses.has(0x1000) && addresses.has(0x1010));
        assert!(!addresses.has(other.unwrap()));
        assert!(addresses.remove(0x1000) && !addresses.has(0x1000));
        assert!(addresses.insert(0x1000) && !addresses.insert(0x1000));
        assert_eq!(
            addresses.new_since(&BreakpointSet::new(&[0x1010])),
            [0x1000]
        );
    }
}
