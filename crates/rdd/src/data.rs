//! Keys, their hash, and the IDs of datasets and shuffles.

use std::hash::{Hash, Hasher};

use rustc_hash::FxHasher;

use crate::row::Row;

/// A row that can be used as a key. Its hash must be the same in every process of the same binary.
pub trait Key: Row + Eq + Hash {}

impl<T: Row + Eq + Hash> Key for T {}

/// Hashes a key. The hash is the same in every process and run, and all 64 bits are well mixed.
#[inline(always)]
pub(crate) fn key_hash<K: Hash>(key: &K) -> u64 {
    let mut hasher = FxHasher::default();
    key.hash(&mut hasher);
    // Mix the hash further, because Fx hashes are not uniform in all bits, and because the hash
    // tables within a partition also use Fx.
    let hash = hasher.finish();
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Maps a hash uniformly onto `0..bucket_count`, using its high bits.
#[inline]
pub(crate) fn hash_to_bucket(hash: u64, bucket_count: usize) -> usize {
    let bucket = (u128::from(hash) * bucket_count as u128) >> 64;
    usize::try_from(bucket).expect("less than the number of ways")
}

/// Identifies a dataset within its context. IDs are assigned in order of construction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RddId(pub u64);

/// Identifies a shuffle within its context. IDs are assigned in order of construction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ShuffleId(pub u64);
