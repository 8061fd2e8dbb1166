//! Values by key in several tables, and the snapshots that are being written.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::fmt;
use core::hash::{Hash, Hasher};
use core::ops::Range;

use hashbrown::HashTable;
use rustc_hash::FxHasher;
use serde::Serialize;

use super::file::Encoders;
use super::hash::stable_hash;
use super::origin::Origin;
use super::walk::{Walk, Written};
use crate::KeyGroups;

/// Values by key, for some key groups.
///
/// The cost of a [`snapshot`](Self::snapshot) does not depend on the number of keys. Its file is
/// then created by [`write`](Self::write), a few keys at a time, between changes; a change of a key
/// that is not written yet saves the old value. No table is copied.
///
/// ```
/// use chandy_lamport::{KeyGroups, Keyed};
///
/// let groups = KeyGroups::new(128).unwrap();
/// let mut balances = Keyed::<u64, i64>::new(groups, 0..128).verified();
/// balances.insert(7, 1_000);
/// balances.snapshot(None);
/// balances.change(&7, || 0, |cents| *cents -= 300);
/// let file = loop {
///     if let Some(written) = balances.write(1_000) {
///         break written.try_into_bytes()?;
///     }
/// };
///
/// let mut restored = Keyed::<u64, i64>::new(groups, 0..128);
/// restored.restore(&file)?;
/// assert_eq!((restored.get(&7), balances.get(&7)), (Some(&1_000), Some(&700)));
/// # Ok::<(), chandy_lamport::schema::SchemaError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Keyed<K, V> {
    pub(super) groups: KeyGroups,
    pub(super) range: Range<u32>,
    /// Sharded, so that rehashing one table causes only a short pause.
    pub(super) tables: Vec<Part<K, V>>,
    /// Number of snapshots so far, with which changes are marked.
    pub(super) epoch: u32,
    /// The snapshots that are not written yet, the oldest first.
    pub(super) walks: VecDeque<Walk<K, V>>,
    /// The snapshot up to which removed keys can be dropped, once no snapshot is being written.
    discard_upto: Option<u32>,
    /// The schemas of earlier snapshots, so that each new field or variant is verified once.
    pub(super) encoders: Encoders,
}

/// One shard of the keys.
#[derive(Clone)]
pub(super) struct Part<K, V> {
    pub(super) table: HashTable<Entry<K, V>>,
    /// Removed keys, with the epoch of their removal.
    pub(super) removed: Vec<(u32, K)>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Entry<K, V> {
    pub(super) key: K,
    pub(super) value: V,
    /// The epoch of the entry's last change.
    pub(super) changed: u32,
}

impl<K: Hash + Eq + Clone + Serialize, V: Clone + Serialize> Keyed<K, V> {
    /// Empty state for these key groups of the job.
    ///
    /// # Panics
    ///
    /// If the job does not have these groups.
    #[must_use]
    pub fn new(groups: KeyGroups, range: Range<u32>) -> Self {
        assert!(range.end <= groups.count(), "groups {range:?}");
        Self {
            groups,
            tables: (0..TABLES).map(|_| Part::default()).collect(),
            encoders: Encoders::new(Origin::new(groups, &range)),
            range,
            epoch: 0,
            walks: VecDeque::new(),
            discard_upto: None,
        }
    }

    /// Changes the value of a key, which `first` initialises.
    ///
    /// # Panics
    ///
    /// If the key belongs to a group that this state does not have.
    pub fn change<R>(
        &mut self,
        key: &K,
        first: impl FnOnce() -> V,
        change: impl FnOnce(&mut V) -> R,
    ) -> R {
        let changed = self.try_change(key, first, change);
        changed.unwrap_or_else(|| self.panic_on_foreign_key(stable_hash(key)))
    }

    /// Like [`change`](Self::change), but returns `None` if the key belongs to a group that this
    /// state does not have.
    pub fn try_change<R>(
        &mut self,
        key: &K,
        first: impl FnOnce() -> V,
        change: impl FnOnce(&mut V) -> R,
    ) -> Option<R> {
        let (at, epoch) = (KeyLocation::of(key), self.epoch);
        if let Some(entry) = self.entry(at, key) {
            entry.changed = epoch;
            return Some(change(&mut entry.value));
        }
        if !self.owns(key) {
            return None;
        }
        let mut value = first();
        let changed = change(&mut value);
        self.add(at, key.clone(), value);
        Some(changed)
    }

    /// Sets the value of a key.
    ///
    /// # Panics
    ///
    /// Like [`change`](Self::change).
    pub fn insert(&mut self, key: K, value: V) {
        if !self.owns(&key) {
            self.panic_on_foreign_key(stable_hash(&key));
        }
        self.set(key, value);
    }

    pub(super) fn set(&mut self, key: K, value: V) {
        let (at, epoch) = (KeyLocation::of(&key), self.epoch);
        match self.entry(at, &key) {
            Some(entry) => (entry.value, entry.changed) = (value, epoch),
            None => self.add(at, key, value),
        }
    }

    /// Removes a key, if it exists.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let at = KeyLocation::of(key);
        self.entry(at, key)?;
        let part = &mut self.tables[at.table];
        let found = part.table.find_entry(at.hash, |entry| entry.key == *key);
        let (entry, _) = found.ok()?.remove();
        part.removed.push((self.epoch, entry.key));
        Some(entry.value)
    }

    /// Takes a snapshot of the current state; returns its number, which later increments can refer
    /// to. With `since`, the file will only contain changes after the snapshot with that number.
    ///
    /// The file is complete once [`write`](Self::write) was called often enough.
    pub fn snapshot(&mut self, since: Option<u32>) -> u32 {
        let epoch = self.epoch;
        self.epoch += 1;
        self.walks
            .push_back(Walk::new(epoch, since, self.encoders.clone()));
        epoch
    }

    /// Continues writing snapshots for up to `buckets` hash buckets, or fewer if values are large.
    /// Returns the oldest snapshot once it is complete.
    pub fn write(&mut self, buckets: usize) -> Option<Written<K, V>> {
        let walk = self.walks.front_mut()?;
        if !walk.step(&self.tables, buckets) {
            return None;
        }
        if walk.encoders.error.is_none() {
            self.encoders.clone_from(&walk.encoders);
        }
        let written = self.walks.pop_front().map(Walk::finish);
        if self.walks.is_empty()
            && let Some(upto) = self.discard_upto.take()
        {
            self.discard_tombstones(upto);
        }
        written
    }

    /// The recommended number of hash buckets for each call of [`write`](Self::write) between two
    /// batches of changes: as many as there will be calls. Changes of a large table take longer,
    /// and so may the calls.
    #[must_use]
    pub fn pace(&self) -> usize {
        let tables = self.tables.iter();
        let buckets: usize = tables.map(|part| part.table.num_buckets()).sum();
        buckets.isqrt()
    }

    /// Whether a snapshot is not completely written yet.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        !self.walks.is_empty()
    }

    /// Drops a snapshot that is not completely written yet.
    pub fn abandon(&mut self, epoch: u32) {
        self.walks.retain(|walk| walk.epoch() != epoch);
    }

    /// The whole state at once, in the format of a snapshot's file.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut walk = Walk::new(self.epoch, None, self.encoders.clone());
        while !walk.step(&self.tables, usize::MAX) {}
        walk.finish().into_bytes()
    }

    /// Drops the list of keys that were removed up to this snapshot, once no increment builds on an
    /// earlier one.
    pub fn discard_tombstones(&mut self, upto: u32) {
        if !self.walks.is_empty() {
            self.discard_upto = self.discard_upto.max(Some(upto));
            return;
        }
        for part in &mut self.tables {
            part.removed.retain(|(epoch, _)| *epoch > upto);
        }
    }

    /// The entry of a key that is about to change.
    #[inline]
    fn entry(&mut self, at: KeyLocation, key: &K) -> Option<&mut Entry<K, V>> {
        if self.walks.is_empty() {
            let table = &mut self.tables[at.table].table;
            return table.find_mut(at.hash, |entry| entry.key == *key);
        }
        self.entry_during_snapshot(at, key)
    }

    /// Like [`entry`](Self::entry), after saving the old value for snapshots that are being
    /// written.
    #[inline(never)]
    fn entry_during_snapshot(&mut self, at: KeyLocation, key: &K) -> Option<&mut Entry<K, V>> {
        let table = &mut self.tables[at.table].table;
        let bucket = table.find_bucket_index(at.hash, |entry| entry.key == *key)?;
        let entry = table.get_bucket_mut(bucket)?;
        if entry.changed != self.epoch {
            for walk in &mut self.walks {
                walk.keep(at.table, bucket, entry);
            }
        }
        Some(entry)
    }

    /// Adds a new key.
    #[cold]
    fn add(&mut self, at: KeyLocation, key: K, value: V) {
        let table = &self.tables[at.table].table;
        if table.len() == table.capacity()
            && let Some(walk) = self.walks.front_mut()
        {
            walk.finish_table(&self.tables, at.table);
        }
        let entry = Entry {
            key,
            value,
            changed: self.epoch,
        };
        let table = &mut self.tables[at.table].table;
        table.insert_unique(at.hash, entry, |entry| KeyLocation::of(&entry.key).hash);
    }

    #[cold]
    fn panic_on_foreign_key(&self, hash: u64) -> ! {
        panic!("group {} of {:?}", self.groups.of_hash(hash), self.range)
    }
}

impl<K: Hash + Eq, V> Keyed<K, V> {
    /// Prefetches keys that are about to change, if a snapshot is being written. The CPU overlaps
    /// the cache misses of plain lookups better than those of updates that save old values.
    pub fn prefetch(&self, keys: impl Iterator<Item = K>) {
        if self.walks.is_empty() {
            return;
        }
        let changed = |key| Some(self.find(&key)?.changed);
        core::hint::black_box(keys.filter_map(changed).fold(0, u32::wrapping_add));
    }

    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &K) -> Option<&V> {
        Some(&self.find(key)?.value)
    }

    fn find(&self, key: &K) -> Option<&Entry<K, V>> {
        let KeyLocation { table, hash } = KeyLocation::of(key);
        let table = &self.tables[table].table;
        table.find(hash, |entry| entry.key == *key)
    }

    /// Whether a key belongs to one of the groups of this state.
    pub(super) fn owns(&self, key: &K) -> bool {
        self.range.contains(&self.groups.of_hash(stable_hash(key)))
    }
}

impl<K, V> Keyed<K, V> {
    /// All keys and values, unordered.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let entries = self.tables.iter().flat_map(|part| part.table.iter());
        entries.map(|entry| (&entry.key, &entry.value))
    }

    /// The number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tables.iter().map(|part| part.table.len()).sum()
    }

    /// Whether there is no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tables.iter().all(|part| part.table.is_empty())
    }
}

impl<K, V> Default for Part<K, V> {
    fn default() -> Self {
        Self {
            table: HashTable::new(),
            removed: Vec::new(),
        }
    }
}

impl<K, V> fmt::Debug for Part<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} keys, {} removed",
            self.table.len(),
            self.removed.len()
        )
    }
}

/// The location of a key. Snapshots do not contain it, so that a fast hash can be used; that of key
/// groups takes twice as long.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyLocation {
    pub(super) table: usize,
    pub(super) hash: u64,
}

impl KeyLocation {
    #[inline]
    pub(super) fn of<K: Hash>(key: &K) -> Self {
        let mut hasher = FxHasher::default();
        key.hash(&mut hasher);
        let hash = hasher.finish();
        // The tables themselves do not use these bits, unless they are very large.
        let table = usize::try_from(hash >> 40 & (TABLES - 1)).unwrap_or(0);
        Self { table, hash }
    }
}

/// The number of shards; must be a power of two.
const TABLES: u64 = 64;
