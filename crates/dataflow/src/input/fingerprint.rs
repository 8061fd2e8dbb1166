//! Recognizes a file by its contents.

use chandy_lamport::state::stable_hash;
use serde::{Deserialize, Serialize};

/// Identifies a file and the first bytes of its contents. Only `DirectoryLines` creates these, and
/// a [`SplitSource`](crate::SplitSource) that wraps it can pass them on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "micro-batch", derive(rdd::Row))]
pub struct Fingerprint {
    /// Stays the same if the file is renamed, linked or written, but not if it is copied.
    pub(crate) file: u64,
    /// The number of bytes that the fingerprint covers.
    pub(crate) length: u64,
    /// A hash of the beginning and the end of these bytes.
    digest: u64,
    /// Short hashes of the first 1, 2, 4 and so on of these bytes, as far as there are that many.
    beginnings: [u16; BEGINNINGS],
}

impl Fingerprint {
    /// `sample` holds all bytes, or else [`END_BYTES`] from each end. Snapshots store the result,
    /// so the way in which it is computed must never change.
    #[cfg_attr(
        not(any(test, feature = "files")),
        expect(dead_code, reason = "only files have one")
    )]
    pub(crate) fn new(file: u64, length: u64, sample: &[u8]) -> Self {
        let short_hash = |bytes: &[u8]| u16::try_from(stable_hash(&bytes) >> 48).unwrap_or(0);
        let beginning = |exponent: usize| sample.get(..1_usize << exponent).map_or(0, short_hash);
        Self {
            file,
            length,
            digest: stable_hash(&sample),
            beginnings: std::array::from_fn(beginning),
        }
    }

    /// Returns whether this is shorter than `other`, and the two agree as far as they can be
    /// compared. That covers over half of these bytes, or the first [`END_BYTES`].
    pub(crate) fn may_be_beginning_of(self, other: Self) -> bool {
        let mut exponents = (0..BEGINNINGS).filter(|exponent| 1 << exponent <= self.length);
        self.length < other.length
            && exponents.all(|it| self.beginnings[it] == other.beginnings[it])
    }

    /// Returns a key that is equal for equal contents, unless there are none.
    pub(crate) fn contents(self) -> Option<(u64, u64)> {
        (self.length > 0).then_some((self.length, self.digest))
    }

    pub(crate) fn has_same_contents(self, other: Self) -> bool {
        self.length == other.length && self.digest == other.digest
    }
}

/// The number of bytes at each end of a file that its fingerprint covers.
pub(crate) const END_BYTES: u64 = 4 << 10;
const BEGINNINGS: usize = END_BYTES.ilog2() as usize + 1;
