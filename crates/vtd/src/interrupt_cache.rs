//! The interrupt entry cache (VT-d 6.2.6).

/// Number of entries in the cache.
const ENTRIES: usize = 1024;

/// A direct-mapped cache for entries of the interrupt-remapping table. Absent entries are never
/// cached.
#[derive(Clone, Debug)]
pub(crate) struct InterruptCache {
    entries: Vec<Option<(u16, [u64; 2])>>,
}

impl InterruptCache {
    pub(crate) fn new() -> Self {
        Self {
            entries: vec![None; ENTRIES],
        }
    }

    pub(crate) fn get(&self, index: u16) -> Option<[u64; 2]> {
        let (found, entry) = self.entries[usize::from(index) % ENTRIES]?;
        (found == index).then_some(entry)
    }

    pub(crate) fn insert(&mut self, index: u16, entry: [u64; 2]) {
        self.entries[usize::from(index) % ENTRIES] = Some((index, entry));
    }

    pub(crate) fn invalidate_all(&mut self) {
        self.entries.fill(None);
    }

    /// Invalidates the aligned group of `2^mask` entries that contains `index`; `mask` is 0 to 31.
    pub(crate) fn invalidate(&mut self, index: u16, mask: u32) {
        let count = 1 << mask.min(ENTRIES.ilog2());
        let first = (usize::from(index) % ENTRIES) & !(count - 1);
        for entry in &mut self.entries[first..first + count] {
            if entry.is_some_and(|(found, _)| u32::from(found ^ index) >> mask == 0) {
                *entry = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalidation_removes_exactly_the_aligned_group() {
        for (mask, expected) in [
            (0, 1029..1030),
            (2, 1028..1032),
            (10, 1024..1524),
            (31, 500..1524),
        ] {
            let mut cache = InterruptCache::new();
            (500..1524).for_each(|index| cache.insert(index, [1, 0]));
            cache.invalidate(1029, mask);
            let removed = (500..1524).filter(|&index| cache.get(index).is_none());
            assert!(removed.eq(expected), "mask {mask}");
        }
    }
}
