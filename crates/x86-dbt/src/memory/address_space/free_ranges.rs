//! A set of free pages, indexed by position and by size.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

#[derive(Clone, Debug, Default)]
pub(super) struct FreeRanges {
    /// Maps the start of each range to its end. No two ranges are adjacent.
    ends: BTreeMap<u64, u64>,
    /// The [size class](size_class) and the start of each range.
    by_class: BTreeSet<(u64, u64)>,
    pages: u64,
}

impl FreeRanges {
    pub(super) fn new(pages: Range<u64>) -> Self {
        let mut free = Self::default();
        free.add_range(pages);
        free
    }

    pub(super) fn pages(&self) -> u64 {
        self.pages
    }

    pub(super) fn lowest(&self) -> Option<Range<u64>> {
        self.ends.first_key_value().map(|(&start, &end)| start..end)
    }

    /// Returns the start of the highest run of `count` free pages.
    pub(super) fn highest_fit(&self, count: u64) -> Option<u64> {
        let (mut best, mut next) = (None, size_class(count));
        while let Some(&(class, _)) = self.by_class.range((next, 0)..).next() {
            next = class + 1;
            // Only the class of `count` itself can contain ranges that are too small.
            let higher = self.by_class.range((class, best.unwrap_or(0))..(next, 0));
            let fit = |(_, start): &_| self.ends[start].checked_sub(count).filter(|at| at >= start);
            best = higher.rev().find_map(fit).or(best);
        }
        best
    }

    /// Adds pages that are not free yet.
    pub(super) fn insert(&mut self, mut pages: Range<u64>) {
        if let Some((&start, &end)) = self.ends.range(..pages.start).next_back()
            && end == pages.start
        {
            self.remove_range(start..end);
            pages.start = start;
        }
        if let Some(&end) = self.ends.get(&pages.end) {
            self.remove_range(pages.end..end);
            pages.end = end;
        }
        self.add_range(pages);
    }

    /// Removes pages that are all free.
    pub(super) fn remove(&mut self, pages: Range<u64>) {
        if let Some((&start, &end)) = self.ends.range(..=pages.start).next_back()
            && !pages.is_empty()
        {
            self.remove_range(start..end);
            self.add_range(start..pages.start);
            self.add_range(pages.end..end);
        }
    }

    fn add_range(&mut self, Range { start, end }: Range<u64>) {
        if start < end {
            self.ends.insert(start, end);
            self.by_class.insert((size_class(end - start), start));
            self.pages += end - start;
        }
    }

    fn remove_range(&mut self, Range { start, end }: Range<u64>) {
        self.ends.remove(&start);
        self.by_class.remove(&(size_class(end - start), start));
        self.pages -= end - start;
    }
}

/// Rounds a number of pages down to five significant bits.
fn size_class(pages: u64) -> u64 {
    let dropped = pages.max(1).ilog2().saturating_sub(4);
    pages >> dropped << dropped
}

#[cfg(test)]
mod tests {
    use seeded_rng::splitmix64;

    use super::*;

    #[test]
    fn finds_the_same_run_as_a_scan() {
        let (mut free, mut is_free) = (FreeRanges::new(0..600), [true; 600]);
        let (mut used, mut seed) = (Vec::<Range<u64>>::new(), 0);
        for _ in 0..1_000 {
            let count = 1 + splitmix64(&mut seed) % 80;
            let expected = (is_free.windows(count as usize)).rposition(|run| !run.contains(&false));
            assert_eq!(free.highest_fit(count), expected.map(|at| at as u64));
            if let Some(at) = free.highest_fit(count) {
                free.remove(at..at + count);
                is_free[at as usize..][..count as usize].fill(false);
                used.push(at..at + count);
            } else {
                let pages = used.swap_remove(count as usize % used.len());
                is_free[pages.start as usize..pages.end as usize].fill(true);
                free.insert(pages);
            }
        }
    }
}
