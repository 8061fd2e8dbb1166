//! Paging-structure caches (SDM 4.10.3), which let walks begin below the root.

use alloc::vec;
use alloc::vec::Vec;

use super::tag::Tag;
use crate::walk::Start;
use crate::{Gpa, Gva};

/// A fully associative cache for each non-leaf level.
#[derive(Clone, Debug)]
pub(super) struct PagingStructureCaches {
    /// The slots of all [`LEVELS`] caches, with `entries_per_level` consecutive slots per cache.
    slots: Vec<Option<CachedEntry>>,
    entries_per_level: usize,
    /// The slot to replace next.
    oldest: [usize; LEVELS],
}

/// A cached non-leaf entry. It includes the permissions denied at its own level and all higher
/// levels.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedEntry {
    pub(super) tag: Tag,
    pub(super) level: u8,
    prefix: u64,
    table: Gpa,
    denied: u64,
}

impl PagingStructureCaches {
    pub(super) fn new(entries_per_level: usize) -> Self {
        Self {
            slots: vec![None; entries_per_level * LEVELS],
            entries_per_level,
            oldest: [0; LEVELS],
        }
    }

    /// Returns the lowest-level cached table from which a walk of `gva` can resume.
    pub(super) fn lookup_deepest(&self, tag: Tag, gva: Gva) -> Option<Start<u64>> {
        let known = self.slots.iter().flatten();
        known
            .filter(|cached| cached.tag == tag && cached.covers(gva))
            .min_by_key(|cached| cached.level)
            .map(|cached| Start {
                level: cached.level - 1,
                table: cached.table,
                denied: cached.denied,
            })
    }

    /// Adds an entry of `level` that references `table`.
    pub(super) fn insert(&mut self, tag: Tag, gva: Gva, level: u8, table: Gpa, denied: u64) {
        if self.entries_per_level == 0 {
            return;
        }
        let cached = CachedEntry {
            tag,
            level,
            prefix: gva.0 >> shift(level),
            table,
            denied,
        };
        let row = usize::from(level) - 2;
        let slots = &mut self.slots[row * self.entries_per_level..][..self.entries_per_level];
        let same = |slot: &Option<CachedEntry>| {
            slot.is_some_and(|other| other.tag == tag && other.prefix == cached.prefix)
        };
        let slot = slots.iter().position(same).unwrap_or_else(|| {
            let slot = self.oldest[row];
            self.oldest[row] = (slot + 1) % self.entries_per_level;
            slot
        });
        slots[slot] = Some(cached);
    }

    /// Removes the entries selected by `should_evict`.
    pub(super) fn evict_if(&mut self, should_evict: impl Fn(&CachedEntry) -> bool) {
        for slot in &mut self.slots {
            if slot.as_ref().is_some_and(&should_evict) {
                *slot = None;
            }
        }
    }
}

impl CachedEntry {
    pub(super) fn covers(&self, gva: Gva) -> bool {
        gva.0 >> shift(self.level) == self.prefix
    }
}

fn shift(level: u8) -> u32 {
    3 + 9 * u32::from(level)
}

/// Number of paging-structure caches: one for each of levels 2 to 5.
const LEVELS: usize = 4;
