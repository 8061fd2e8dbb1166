//! Detection of hot keys in skewed streams.

use std::collections::HashMap;
use std::hash::Hash;

use rustc_hash::FxHashMap;

use crate::body::Emitter;
use crate::body::push::{Push, delegate_to_next};
use crate::{Record, TaskError};

/// Aggregates each batch by key.
pub(crate) struct Combine<G, K, A, I, F> {
    pub(crate) key: G,
    pub(crate) init: I,
    pub(crate) add: F,
    pub(crate) next: Box<dyn Push<(K, A)>>,
}

impl<G, K, A, T, I, F> Push<T> for Combine<G, K, A, I, F>
where
    G: Fn(&T) -> K + Send,
    K: Record + Hash + Eq,
    A: Record,
    T: Record,
    I: Fn() -> A + Send,
    F: Fn(&mut A, T) + Send,
{
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        // Emit keys in order of first occurrence, so that the output is deterministic.
        let mut indices: FxHashMap<K, usize> = FxHashMap::default();
        let mut combined: Vec<(K, A)> = Vec::new();
        for record in records {
            let key = (self.key)(&record);
            let index = *indices.entry(key).or_insert_with_key(|key| {
                combined.push((key.clone(), (self.init)()));
                combined.len() - 1
            });
            (self.add)(&mut combined[index].1, record);
        }
        self.next.batch(combined, out)
    }

    delegate_to_next!();
}

/// Tracks the most frequent keys in bounded memory, using the Space-Saving algorithm (Metwally,
/// Agrawal and El Abbadi 2005).
///
/// Any key that accounts for more than `1 / capacity` of the records is guaranteed to be tracked. A
/// count may be overestimated by up to its `error`.
///
/// # Examples
///
/// ```
/// let mut keys = dataflow::skew::HeavyKeys::new(8);
/// for key in ["a", "b", "a", "a"] {
///     keys.add(&key);
/// }
/// // The keys with more than half of the records.
/// assert_eq!(keys.above(1, 2)[0].0, "a");
/// ```
#[derive(Clone, Debug)]
pub struct HeavyKeys<K> {
    capacity: usize,
    counts: HashMap<K, KeyFrequency>,
    total: u64,
}

/// The estimated frequency of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyFrequency {
    /// An upper bound on the number of records with this key.
    pub count: u64,
    /// The maximum amount by which `count` is overestimated.
    pub error: u64,
}

impl<K: Hash + Eq + Clone> HeavyKeys<K> {
    /// Counts up to `capacity` keys at a time.
    ///
    /// # Panics
    ///
    /// Panics if `capacity` is 0.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        assert!(capacity > 0, "capacity must be at least 1");
        Self {
            capacity,
            counts: HashMap::with_capacity(capacity),
            total: 0,
        }
    }

    /// Counts one occurrence of `key`. Adding an untracked key takes time proportional to the
    /// capacity, so pass only a sample of the stream.
    pub fn add(&mut self, key: &K) {
        self.total += 1;
        if let Some(weight) = self.counts.get_mut(key) {
            weight.count += 1;
            return;
        }
        let mut weight = KeyFrequency { count: 1, error: 0 };
        // Space-Saving: the new key replaces the least frequent one, and inherits its count as the
        // error.
        if self.counts.len() >= self.capacity {
            let least = self.counts.iter().min_by_key(|(_, weight)| weight.count);
            if let Some((least, count)) = least.map(|(key, weight)| (key.clone(), weight.count)) {
                self.counts.remove(&least);
                weight = KeyFrequency {
                    count: count + 1,
                    error: count,
                };
            }
        }
        self.counts.insert(key.clone(), weight);
    }

    /// Returns the keys that are guaranteed to account for more than `numerator / denominator` of
    /// the records, most frequent first. With n tasks, a key whose share exceeds 1/n gives its task
    /// more than an even share of the load.
    #[must_use]
    pub fn above(&self, numerator: u64, denominator: u64) -> Vec<(K, KeyFrequency)> {
        let heavy = |weight: &KeyFrequency| {
            u128::from(weight.count - weight.error) * u128::from(denominator)
                > u128::from(self.total) * u128::from(numerator)
        };
        let all = self.counts.iter().filter(|(_, weight)| heavy(weight));
        let mut all: Vec<_> = all.map(|(key, weight)| (key.clone(), *weight)).collect();
        all.sort_by_key(|(_, weight)| std::cmp::Reverse(weight.count - weight.error));
        all
    }

    /// Returns the number of counted records.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_key_is_detected() {
        let mut heavy = HeavyKeys::new(20);
        for n in 0..10_000u64 {
            heavy.add(&if n % 4 == 0 { 0 } else { n });
        }
        let above = heavy.above(1, 8);
        assert_eq!(above.iter().map(|(key, _)| *key).collect::<Vec<_>>(), [0]);
        assert!(above[0].1.count >= 2_500);
        assert!(above[0].1.count - above[0].1.error <= 2_500);
    }

    #[test]
    fn uniform_keys_are_not_hot() {
        let mut heavy = HeavyKeys::new(20);
        (0..10_000u64).for_each(|n| heavy.add(&n));
        assert!(heavy.above(1, 8).is_empty());
    }
}
