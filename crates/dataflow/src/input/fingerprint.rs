//! Recognizes a file by its contents.

use serde::{Deserialize, Serialize};

/// Identifies a file and the first bytes of its contents. Only `DirectoryLines` creates these, and
/// a [`SplitSource`](crate::SplitSource) that wraps it can pass them on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// Stays the same if the file is renamed, linked or written, but not if it is copied.
    pub(crate) file: u64,
    /// The number of bytes that the fingerprint covers.
    pub(crate) length: u64,
    /// A hash of the beginning and the end of these bytes.
    pub(crate) digest: u64,
}

impl Fingerprint {
    pub(crate) fn has_same_contents(self, other: Self) -> bool {
        self.length == other.length && self.digest == other.digest
    }
}
