//! Changes of many keys at once.

use alloc::vec::{IntoIter, Vec};
use core::hash::Hash;

use serde::Serialize;

use super::table::{KeyLocation, Keyed};

impl<K: Hash + Eq + Clone + Serialize, V: Clone + Serialize> Keyed<K, V> {
    /// Changes the values of the keys of several records in their order, like
    /// [`change`](Self::change) for each, but faster: with less work between two keys, a processor
    /// overlaps more of the look-ups.
    ///
    /// Returns `None` if a key belongs to a group that this state does not have; the records before
    /// it were then processed.
    pub fn change_each<T>(
        &mut self,
        records: Vec<T>,
        key: impl Fn(&T) -> K,
        first: impl Fn() -> V,
        mut change: impl FnMut(&K, &mut V, T),
    ) -> Option<()> {
        if !self.walks.is_empty() {
            return self.change_during_snapshot(records.into_iter(), key, first, change);
        }
        let epoch = self.epoch;
        for record in records {
            let key = key(&record);
            let at = KeyLocation::of(&key);
            let table = &mut self.tables[at.table].table;
            if let Some(entry) = table.find_mut(at.hash, |entry| entry.key == key) {
                entry.changed = epoch;
                change(&key, &mut entry.value, record);
            } else {
                self.try_change(&key, &first, |value| change(&key, value, record))?;
            }
        }
        Some(())
    }

    /// The variant of the batch update that is used while a snapshot is being written.
    #[inline(never)]
    fn change_during_snapshot<T>(
        &mut self,
        mut records: IntoIter<T>,
        key: impl Fn(&T) -> K,
        first: impl Fn() -> V,
        mut change: impl FnMut(&K, &mut V, T),
    ) -> Option<()> {
        while !records.as_slice().is_empty() {
            self.prefetch(records.as_slice().iter().take(AHEAD).map(&key));
            for record in records.by_ref().take(AHEAD) {
                let key = key(&record);
                self.try_change(&key, &first, |value| change(&key, value, record))?;
            }
        }
        Some(())
    }
}

/// Number of records whose keys are looked up together.
const AHEAD: usize = 32;
