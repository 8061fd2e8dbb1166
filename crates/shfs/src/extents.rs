//! Tracks used blocks, and finds free space.

use alloc::collections::BTreeMap;
use core::ops::Range;

/// The allocated block ranges of a volume. Each range holds one file, to which several table
/// entries may refer.
#[derive(Clone, Debug)]
pub(crate) struct Extents {
    within: Range<u64>,
    /// The length in blocks and the reference count of each extent, by its first block.
    used: BTreeMap<u64, (u64, u32)>,
    /// The end of the most recent allocation. The next search for free space starts here, to avoid
    /// scanning all files.
    next: u64,
}

impl Extents {
    pub(crate) fn new(within: Range<u64>) -> Self {
        let next = within.start;
        Self {
            within,
            used: BTreeMap::new(),
            next,
        }
    }

    /// Adds an entry for a range. Returns `false` if it overlaps another range.
    pub(crate) fn insert(&mut self, start: u64, blocks: u64) -> bool {
        if blocks == 0 {
            return true;
        }
        if let Some((length, entries)) = self.used.get_mut(&start) {
            *entries += 1;
            return *length == blocks;
        }
        let before = self.used.range(..start).next_back();
        let after = self.used.range(start..).next();
        let free = before.is_none_or(|(&at, &(length, _))| at + length <= start)
            && after.is_none_or(|(&at, _)| start + blocks <= at);
        if free {
            self.used.insert(start, (blocks, 1));
        }
        free
    }

    /// Removes an entry. An empty file has no blocks, whatever its start block.
    pub(crate) fn remove(&mut self, start: u64, blocks: u64) {
        if blocks == 0 {
            return;
        }
        if let Some((_, entries)) = self.used.get_mut(&start) {
            *entries -= 1;
            if *entries == 0 {
                self.used.remove(&start);
            }
        }
    }

    /// Allocates `blocks` contiguous blocks. The search starts at the previous allocation, and
    /// wraps around.
    pub(crate) fn allocate(&mut self, blocks: u64) -> Option<u64> {
        if blocks == 0 {
            return Some(self.within.start);
        }
        let start = self
            .find_free(self.next, blocks)
            .or_else(|| self.find_free(self.within.start, blocks))?;
        self.used.insert(start, (blocks, 1));
        self.next = start + blocks;
        Some(start)
    }

    /// Returns the length of the longest free range.
    pub(crate) fn longest_free_range(&self) -> u64 {
        let mut at = self.within.start;
        let mut longest = 0;
        for (&start, &(blocks, _)) in &self.used {
            longest = longest.max(start.saturating_sub(at));
            at = start + blocks;
        }
        longest.max(self.within.end.saturating_sub(at))
    }

    /// Returns the start of `blocks` free blocks at `from` or later.
    fn find_free(&self, from: u64, blocks: u64) -> Option<u64> {
        let before = self.used.range(..from).next_back();
        let mut at = before.map_or(from, |(&start, &(blocks, _))| from.max(start + blocks));
        for (&start, &(length, _)) in self.used.range(from..) {
            if start - at >= blocks {
                return Some(at);
            }
            at = start + length;
        }
        (self.within.end.saturating_sub(at) >= blocks).then_some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn extent_is_freed_with_last_reference() {
        let mut extents = Extents::new(10..20);
        assert_eq!(extents.allocate(6), Some(10));
        assert!(extents.insert(10, 6), "a second entry");
        assert_eq!(extents.allocate(5), None);
        assert_eq!(extents.longest_free_range(), 4);
        extents.remove(10, 6);
        assert_eq!(extents.allocate(5), None);
        extents.remove(10, 6);
        assert_eq!(extents.allocate(5), Some(10));
        assert!(!extents.insert(14, 2), "overlaps");
        assert!(!extents.insert(9, 2), "overlaps");
    }

    proptest! {
        /// Compares the allocator with a model that records the file of each block.
        #[test]
        fn blocks_are_never_allocated_twice(lengths in prop::collection::vec((1u64..6, any::<bool>()), 1..60)) {
            let mut extents = Extents::new(3..40);
            let mut owners = [None; 40];
            let mut files = Vec::new();
            for (number, (blocks, also_free)) in lengths.into_iter().enumerate() {
                let room = owners[3..].chunk_by(|a, b| a.is_none() && b.is_none())
                    .filter(|run| run[0].is_none())
                    .map(|run| run.len() as u64).max().unwrap_or(0);
                prop_assert_eq!(extents.longest_free_range(), room);
                match extents.allocate(blocks) {
                    None => prop_assert!(room < blocks),
                    Some(start) => {
                        for block in start..start + blocks {
                            let owner = &mut owners[usize::try_from(block).unwrap()];
                            prop_assert_eq!(owner.replace(number), None);
                        }
                        files.push((start, blocks, number));
                    }
                }
                if also_free && !files.is_empty() {
                    let (start, blocks, number) = files.swap_remove(files.len() / 2);
                    extents.remove(start, blocks);
                    owners.iter_mut().filter(|owner| **owner == Some(number)).for_each(|owner| *owner = None);
                }
            }
        }
    }
}
