//! Aggregates by key in a hash table. A full table spills to disk as a run sorted by key hash.

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash};

use hashbrown::HashTable;
use rdd_types::TextArena;
use rustc_hash::FxBuildHasher;

use crate::Row;
use crate::data::{Key, key_hash};
use crate::row::{deep_size, has_heap, prefetch};
use crate::storage::batch::{BATCH_LENGTH, Batcher, Sink};
use crate::storage::run_file::Runs;
use crate::storage::task::{Halt, TaskContext, TaskError};

/// The approximate number of short string keys that fit the L2 cache.
pub(super) const KEYS_IN_L2_CACHE: usize = 6 << 10;

/// Combines values by key.
pub(crate) struct Combiner<'a, K, C> {
    table: HashTable<(K, C)>,
    /// The texts of the table.
    arena: TextArena,
    /// The estimated size of the table in memory. Between exact measurements, each state is assumed
    /// to grow by the size of the values added to it.
    bytes: usize,
    limit: usize,
    /// Extra bytes charged per entry, to cover empty table slots and the memory for sorting a run.
    overhead: usize,
    /// The number of values added to existing states. Counted only if states own heap data.
    updates: usize,
    /// The update count at which to measure the table again, since a state may grow faster than
    /// estimated.
    next_measurement: usize,
    /// The spilled runs, or `None` if there is no directory to spill to.
    runs: Option<Runs>,
    merge: &'a dyn Fn(&mut C, C),
}

impl<'a, K: Key, C: Row> Combiner<'a, K, C> {
    /// Creates a combiner with capacity for `expected` keys, and the task's memory budget.
    pub(crate) fn new(
        task: &TaskContext<'_>,
        expected: usize,
        merge: &'a dyn Fn(&mut C, C),
    ) -> Self {
        let limit = task.env().table_bytes();
        let runs = task
            .env()
            .spill_folder()
            .map(|directory| Runs::new(limit, directory));
        let entry = size_of::<(K, C)>().max(1);
        Self {
            table: HashTable::with_capacity(expected.min(limit / entry / 4)),
            arena: TextArena::new(),
            bytes: 0,
            limit,
            overhead: if runs.is_some() { entry + 16 } else { 0 },
            updates: 0,
            next_measurement: 0,
            runs,
            merge,
        }
    }

    /// Adds a value. `create` turns a key's first value into the initial state, and `add` folds
    /// later values into that state.
    #[inline(always)]
    pub(crate) fn add<V: Row>(
        &mut self,
        key: K,
        mut value: V,
        create: &impl Fn(V) -> C,
        add: &impl Fn(&mut C, V),
    ) -> Result<(), Halt> {
        let hash = FxBuildHasher.hash_one(&key);
        if let Some((_, state)) = self.table.find_mut(hash, |entry| entry.0 == key) {
            let growth = Self::keep_for_state(&mut value, &mut self.arena);
            add(state, value);
            return self.account_growth(growth);
        }
        self.insert(hash, key, create(value))
    }

    /// Merges a pair of a block in memory, whose texts are compact and counted already.
    #[inline(always)]
    pub(crate) fn merge_stored(
        &mut self,
        (key, state): &(K, C),
        merge: &impl Fn(&mut C, C),
    ) -> Result<(), Halt> {
        let hash = FxBuildHasher.hash_one(key);
        if let Some((_, sum)) = self.table.find_mut(hash, |entry| entry.0 == *key) {
            merge(sum, state.clone());
            return self.account_growth(deep_size(state));
        }
        self.insert_compact(hash, key.clone(), state.clone())
    }

    /// Like [`Self::add`], but copies the key only if it is new.
    pub(crate) fn add_borrowed<Q, V: Row>(
        &mut self,
        key: &Q,
        mut value: V,
        create: &impl Fn(V) -> C,
        add: &impl Fn(&mut C, V),
    ) -> Result<(), Halt>
    where
        K: Borrow<Q> + for<'q> From<&'q Q>,
        Q: Hash + Eq + ?Sized,
    {
        let hash = FxBuildHasher.hash_one(key);
        if let Some((_, sum)) = self.table.find_mut(hash, |entry| entry.0.borrow() == key) {
            let growth = Self::keep_for_state(&mut value, &mut self.arena);
            add(sum, value);
            return self.account_growth(growth);
        }
        self.insert(hash, K::from(key), create(value))
    }

    /// Prefetches the stored keys that `batch` will be compared with, if the table is too large for
    /// the CPU cache.
    #[inline]
    pub(crate) fn prefetch<V>(&self, batch: &[(K, V)]) {
        if K::ALLOCATES && self.table.len() > KEYS_IN_L2_CACHE {
            let mut candidates = [None; 32];
            for (candidate, (key, _)) in candidates.iter_mut().zip(batch) {
                *candidate = self.table.find(FxBuildHasher.hash_one(key), |_| true);
            }
            prefetch(candidates.iter().flatten().map(|entry| &entry.0));
        }
    }

    /// Prepares a value of which a state may keep parts, and returns by how much that may grow.
    #[inline(always)]
    fn keep_for_state<V: Row>(value: &mut V, arena: &mut TextArena) -> usize {
        if C::SHARES_TEXT {
            value.compact(arena);
        }
        if has_heap::<C>() { deep_size(value) } else { 0 }
    }

    #[inline]
    fn insert(&mut self, hash: u64, mut key: K, mut state: C) -> Result<(), Halt> {
        key.compact(&mut self.arena);
        state.compact(&mut self.arena);
        self.insert_compact(hash, key, state)
    }

    #[inline(always)]
    fn insert_compact(&mut self, hash: u64, key: K, state: C) -> Result<(), Halt> {
        self.bytes += deep_size(&key) + deep_size(&state) + self.overhead;
        self.table
            .insert_unique(hash, (key, state), |entry| FxBuildHasher.hash_one(&entry.0));
        if self.bytes > self.limit {
            self.measure()
        } else {
            Ok(())
        }
    }

    #[inline]
    fn account_growth(&mut self, growth: usize) -> Result<(), Halt> {
        if has_heap::<C>() {
            self.bytes += growth;
            self.updates += 1;
            if self.bytes > self.limit || self.updates > self.next_measurement {
                return self.measure();
            }
        }
        Ok(())
    }

    /// Replaces the estimate by the measured size, and spills if little room is left.
    #[cold]
    fn measure(&mut self) -> Result<(), Halt> {
        self.bytes = 0;
        self.arena = TextArena::new();
        for (key, state) in &mut self.table {
            // The texts that states have dropped are between those that are still needed.
            if C::SHARES_TEXT {
                key.compact(&mut self.arena);
                state.compact(&mut self.arena);
            }
            self.bytes += deep_size(key) + deep_size(state) + self.overhead;
        }
        self.next_measurement = self.updates + self.updates / 2 + 64;
        // Spill at three quarters of the limit. Otherwise a nearly full table would be measured
        // again and again.
        let reserve = if self.runs.is_some() {
            self.limit / 4
        } else {
            0
        };
        if self.bytes > self.limit - reserve {
            self.spill()
        } else {
            Ok(())
        }
    }

    /// Returns the number of keys in the table.
    pub(crate) fn keys(&self) -> usize {
        self.table.len()
    }

    /// Drains the combiner into `sink`, merging spilled runs so that each key appears once.
    pub(crate) fn flush(&mut self, sink: Sink<'_, (K, C)>) -> Result<(), Halt> {
        if self.runs.as_ref().is_none_or(Runs::is_empty) {
            self.reset_estimate();
            let mut pairs = self.table.drain();
            while pairs.len() > 0 {
                sink(pairs.by_ref().take(BATCH_LENGTH).collect())?;
            }
            return Ok(());
        }
        // Spill the rest too, and free the table to make room for the merge buffers.
        self.spill()?;
        self.table = HashTable::new();
        let runs = self.runs.as_mut().expect("a run was just written");
        // The merge orders keys only by hash, so collect the keys with the same hash and compare
        // them for equality.
        let (mut colliding, mut current_hash) = (Vec::<(K, C)>::new(), 0);
        let mut out = Batcher::new(BATCH_LENGTH, sink);
        runs.merge::<(K, C)>(
            &|a, b| key_hash(&a.0).cmp(&key_hash(&b.0)),
            &mut |(key, state)| {
                let hash = key_hash(&key);
                if std::mem::replace(&mut current_hash, hash) != hash {
                    while let Some(pair) = colliding.pop() {
                        out.push(pair)?;
                    }
                }
                match colliding.iter_mut().find(|(other, _)| *other == key) {
                    Some((_, into)) => (self.merge)(into, state),
                    None => colliding.push((key, state)),
                }
                Ok(())
            },
        )?;
        for pair in colliding {
            out.push(pair)?;
        }
        out.flush()
    }

    fn reset_estimate(&mut self) {
        (self.bytes, self.updates, self.next_measurement) = (0, 0, 0);
    }

    fn spill(&mut self) -> Result<(), Halt> {
        self.reset_estimate();
        let runs = self
            .runs
            .as_mut()
            .ok_or(TaskError::Budget { budget: self.limit })?;
        let mut run: Vec<(K, C)> = self.table.drain().collect();
        run.sort_by_cached_key(|(key, _)| key_hash(key));
        runs.add(&run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::test_env::TestEnv;

    /// Returns the number of values after which the table is first spilled.
    fn first_spill(limit: usize, keys: u64, value: &str, add: fn(&mut String, String)) -> u64 {
        let env = TestEnv::new(limit);
        let mut table = Combiner::new(&TaskContext::new(&env, 0), 0, &add);
        let spills = |count: &u64| {
            table
                .add(count % keys, value.to_owned(), &|first| first, &add)
                .unwrap();
            table.keys() == 0
        };
        (1..1_000).find(spills).unwrap()
    }

    #[test]
    fn table_spills_when_keys_or_states_exceed_the_limit() {
        let append = |state: &mut String, value: String| state.push_str(&value);
        let entry = 8 + deep_size(&String::new()) + size_of::<(u64, String)>() + 16;
        assert_eq!(first_spill(10 * entry, 99, "", append), 11);
        assert_eq!(first_spill(10_000, 1, &"x".repeat(1_000), append), 10);
        // This state grows faster than estimated, which only an exact measurement reveals.
        // Measurements happen after 1, 66 and 164 updates, and cause a spill if the table is more
        // than three quarters full.
        let grow = |state: &mut String, _| *state = "x".repeat(state.len() + 1_000);
        assert_eq!(first_spill(88_000, 1, "", grow), 1 + 66);
        assert_eq!(first_spill(89_000, 1, "", grow), 1 + 164);
    }
}
