//! Skew handling: detects frequent (*heavy*) keys, and salts them in joins.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use crate::Row;
use crate::data::{Key, hash_to_bucket, key_hash};
use crate::plan::job::JobError;
use crate::plan::partitioner::{Partitioner, PartitionerId, SharedPartitioner};
use crate::plan::rdd::Rdd;

/// A Misra-Gries sketch of the most frequent keys. Each count underestimates the true count by at
/// most `missed`.
#[derive(Clone, Debug, Row)]
struct Sketch<K: Key> {
    counts: FxHashMap<K, u64>,
    missed: u64,
    records: u64,
}

impl<K: Key> Sketch<K> {
    fn add(&mut self, key: K, capacity: usize) {
        self.records += 1;
        if let Some(count) = self.counts.get_mut(&key) {
            *count += 1;
        } else if self.counts.len() < capacity {
            self.counts.insert(key, 1);
        } else {
            self.missed += 1;
            self.counts.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }
}

/// The result of [`Rdd::skew_join`].
pub type Joined<K, V, W> = Rdd<(K, (V, W))>;

impl<K: Key, V: Row> Rdd<(K, V)> {
    /// Finds every key that accounts for at least the fraction `share` of all pairs, and returns it
    /// with an approximate count.
    ///
    /// A count may be too low by up to `share / 10` times the number of pairs, and keys just below
    /// the threshold may be included. This runs a job over all pairs.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    ///
    /// # Panics
    ///
    /// Unless `0 < share <= 1`.
    pub fn heavy_keys(&self, share: f64) -> Result<Vec<(K, u64)>, JobError> {
        Ok(self.find_heavy_keys(share)?.0)
    }

    /// Returns the heavy keys, and the total number of pairs.
    fn find_heavy_keys(&self, share: f64) -> Result<(Vec<(K, u64)>, u64), JobError> {
        assert!(share > 0.0 && share <= 1.0, "a share is above 0, at most 1");
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "saturates, and asks for a great deal of memory only for tiny shares"
        )]
        // The sketch undercounts by at most `records / capacity`, a tenth of the share.
        let capacity = (10.0 / share).ceil() as usize;
        let empty = Sketch {
            counts: FxHashMap::default(),
            missed: 0,
            records: 0,
        };
        let sketches = self.collect_folded(empty, move |sketch, pairs| {
            pairs
                .into_iter()
                .for_each(|(key, _)| sketch.add(key, capacity));
        })?;
        let (mut counts, mut missed, mut records) = (FxHashMap::<K, u64>::default(), 0, 0);
        for sketch in sketches {
            missed += sketch.missed;
            records += sketch.records;
            for (key, count) in sketch.counts {
                *counts.entry(key).or_insert(0) += count;
            }
        }
        // Compare the upper bound of each count, so that no heavy key is missed.
        let heavy = counts
            .into_iter()
            .filter(|(_, count)| (count + missed) as f64 >= share * records as f64);
        Ok((heavy.collect(), records))
    }

    /// Like [`Self::join`], but balances the load if some keys of `self` are very frequent.
    ///
    /// The pairs of such a key are spread over several partitions, and the matching pairs of
    /// `other` are copied to each of these partitions. This runs a job to find the frequent keys.
    /// The result has no partitioner.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job that finds the frequent keys fails.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0, or the contexts differ.
    pub fn skew_join<W: Row>(
        &self,
        other: &Rdd<(K, W)>,
        partitions: usize,
    ) -> Result<Joined<K, V, W>, JobError> {
        assert!(partitions > 0, "a dataset has at least one partition");
        // Find the keys that may fill more than half of an average partition.
        let (heavy, records) = self.find_heavy_keys(0.5 / partitions as f64)?;
        let salts: FxHashMap<K, u32> = heavy
            .into_iter()
            .map(|(key, count)| (key, salt_count(count, records, partitions)))
            .filter(|(_, pieces)| *pieces > 1)
            .collect();
        let salts = Arc::new(salts);
        let right_salts = salts.clone();
        let salted = self.scan("saltKeys", move |p| {
            let salts = salts.clone();
            let mut counter = u32::try_from(p).unwrap_or(0);
            let mut salt = move |(key, value): (K, V)| {
                let piece = salts.get(&key).map_or(0, |salts| {
                    counter = counter.wrapping_add(1);
                    counter % salts
                });
                ((key, piece), value)
            };
            move |pairs| pairs.into_iter().map(&mut salt).collect()
        });
        // Replicate the other side's rows for every salt, so that any two matching rows still meet
        // exactly once.
        let copied = other.trusting().flat_map(move |(key, value)| {
            let pieces = right_salts.get(&key).copied().unwrap_or(1);
            (0..pieces).map(move |piece| ((key.clone(), piece), value.clone()))
        });
        let partitioner: SharedPartitioner<(K, u32)> =
            Arc::new(SaltedPartitioner { partitions }).into();
        Ok(salted
            .join(&copied, partitioner)
            .map(|((key, _), values)| (key, values)))
    }
}

/// Returns how many salts a key with `count` pairs needs so that no salted key is larger than an
/// average partition.
fn salt_count(count: u64, records: u64, partitions: usize) -> u32 {
    let average = records.div_ceil(partitions as u64).max(1);
    let max_salts = u32::try_from(partitions).unwrap_or(u32::MAX);
    u32::try_from(count.div_ceil(average)).map_or(max_salts, |pieces| pieces.min(max_salts))
}

/// Partitions salted keys by the hash of the original key, offset by the salt. The salts of one key
/// therefore go to consecutive partitions.
struct SaltedPartitioner {
    partitions: usize,
}

impl<K: Key> Partitioner<(K, u32)> for SaltedPartitioner {
    fn partitions(&self) -> usize {
        self.partitions
    }

    fn partition(&self, (key, piece): &(K, u32)) -> usize {
        (hash_to_bucket(key_hash(key), self.partitions) + *piece as usize) % self.partitions
    }

    fn id(&self) -> PartitionerId {
        PartitionerId {
            kind: "hash and piece".to_owned(),
            partitions: self.partitions,
            digest: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heavy_key_is_spread_over_consecutive_partitions() {
        assert_eq!(
            [25, 26, 100].map(|count| salt_count(count, 100, 4)),
            [1, 2, 4]
        );
        let partition = |piece| SaltedPartitioner { partitions: 4 }.partition(&(7u64, piece));
        for piece in 0..4 {
            assert_eq!(partition(piece + 1), (partition(piece) + 1) % 4);
        }
    }
}
