//! A map of address ranges. Areas never overlap, and equal neighbours are merged.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;

/// A value attached to an address range, which can be split and merged with it.
pub(super) trait AreaValue: Clone {
    /// Returns the value for what remains of the area when its first `skipped` bytes are cut off.
    fn advanced_by(&self, skipped: usize) -> Self;
    /// Returns whether an area of `length` bytes can be merged with the following area `next`.
    fn can_merge(&self, length: usize, next: &Self) -> bool;
}

/// Maps each area's start address to its end address and value.
#[derive(Debug)]
pub(super) struct Areas<T>(BTreeMap<usize, (usize, T)>);

impl<T: AreaValue> Areas<T> {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Returns the area that contains `address`.
    pub(super) fn at(&self, address: usize) -> Option<(Range<usize>, &T)> {
        let (&start, (end, value)) = self.0.range(..=address).next_back()?;
        (address < *end).then_some((start..*end, value))
    }

    /// Returns all areas in address order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Range<usize>, &T)> {
        self.0
            .iter()
            .map(|(&start, (end, value))| (start..*end, value))
    }

    /// Removes and returns everything in a range, splitting areas that are partly inside.
    pub(super) fn remove_range(&mut self, range: &Range<usize>) -> Vec<(Range<usize>, T)> {
        // After these splits, each area is either entirely inside the range or outside it.
        self.split_at(range.start);
        self.split_at(range.end);
        let starts: Vec<_> = self
            .0
            .range(range.clone())
            .map(|(&start, _)| start)
            .collect();
        let taken = starts.into_iter().filter_map(|start| {
            let (end, value) = self.0.remove(&start)?;
            Some((start..end, value))
        });
        taken.collect()
    }

    /// Adds an area. `range` must be free.
    pub(super) fn insert(&mut self, range: Range<usize>, value: T) {
        let Range { start, mut end } = range;
        if let Some((next_end, next)) = self.0.get(&end)
            && value.can_merge(end - start, next)
        {
            let next_end = *next_end;
            self.0.remove(&end);
            end = next_end;
        }
        if let Some((&before, (before_end, last))) = self.0.range_mut(..start).next_back()
            && *before_end == start
            && last.can_merge(start - before, &value)
        {
            *before_end = end;
            return;
        }
        self.0.insert(start, (end, value));
    }

    /// Returns the highest address in `within` at which `length` bytes are free.
    pub(super) fn find_gap(&self, length: usize, within: &Range<usize>) -> Option<usize> {
        let mut free_end = within.end;
        for (&start, &(end, _)) in self.0.range(..within.end).rev() {
            if free_end.saturating_sub(end.max(within.start)) >= length {
                break;
            }
            free_end = free_end.min(start);
        }
        let start = free_end.checked_sub(length)?;
        (start >= within.start).then_some(start)
    }

    /// Returns whether a range is free.
    pub(super) fn is_free(&self, range: &Range<usize>) -> bool {
        let last = self.0.range(..range.end).next_back();
        last.is_none_or(|(_, (end, _))| *end <= range.start)
    }

    fn split_at(&mut self, at: usize) {
        if let Some((start, (end, value))) = self.0.range_mut(..at).next_back()
            && *end > at
        {
            let rest = (*end, value.advanced_by(at - start));
            *end = at;
            self.0.insert(at, rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The file offset that an area maps.
    #[derive(Clone, Debug, PartialEq)]
    struct FileOffset(usize);

    impl AreaValue for FileOffset {
        fn advanced_by(&self, skipped: usize) -> Self {
            Self(self.0 + skipped)
        }

        fn can_merge(&self, length: usize, next: &Self) -> bool {
            self.0 + length == next.0
        }
    }

    /// Checks random operations against a model with one array element per address.
    #[test]
    fn areas_match_array_model() {
        const SIZE: usize = 64;
        let mut areas = Areas::new();
        let mut bytes = [None; SIZE];
        let mut random = 11_usize;
        for _ in 0..2_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let choice = random >> 33;
            let start = choice % (SIZE - 8);
            let range = start..start + choice / 64 % 8 + 1;
            let taken = areas.remove_range(&range);
            let count: usize = taken.iter().map(|(range, _)| range.len()).sum();
            let expected = bytes[range.clone()].iter().flatten().count();
            assert_eq!(count, expected);
            assert!(areas.is_free(&range));
            let from = choice / 512 % 4 * 100;
            let is_put = !(choice / 4096).is_multiple_of(3);
            if is_put {
                areas.insert(range.clone(), FileOffset(from));
            }
            for (at, byte) in range.zip(from..) {
                bytes[at] = is_put.then_some(byte);
            }
            for (at, byte) in bytes.iter().enumerate() {
                let found = areas.at(at).map(|(range, from)| from.0 + at - range.start);
                assert_eq!(found, *byte);
            }
            let free = |start: usize| bytes[start..start + 5].iter().all(Option::is_none);
            let highest = (0..=SIZE - 5).rev().find(|&start| free(start));
            assert_eq!(areas.find_gap(5, &(0..SIZE)), highest);
        }
    }
}
