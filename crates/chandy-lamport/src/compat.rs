//! Released names that have a successor.

use alloc::vec::Vec;
use core::hash::Hash;

use schema_codec::SchemaError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Coordinator, Keyed, Process, SnapshotId};

// Re-exports give no deprecation warning, but a type alias would break `use Wire::Data`.
pub use crate::{ChannelEnd as Place, Envelope as Wire};

#[doc(hidden)]
#[deprecated(note = "use `schema::restore`, which refuses a migration that loses data")]
pub fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, SchemaError> {
    schema_codec::from_bytes_unchecked(bytes)
}

impl Coordinator {
    #[doc(hidden)]
    #[deprecated(note = "use `in_progress`")]
    pub fn under_way(&self) -> impl Iterator<Item = SnapshotId> + '_ {
        self.in_progress()
    }
}

impl<M> Process<M> {
    #[doc(hidden)]
    #[deprecated(note = "use `in_progress`")]
    pub fn under_way(&self) -> impl Iterator<Item = SnapshotId> + '_ {
        self.in_progress()
    }
}

impl<K: Hash + Eq + Clone + Serialize, V: Clone + Serialize> Keyed<K, V> {
    #[doc(hidden)]
    #[deprecated(note = "use `discard_tombstones`")]
    pub fn forget_removed(&mut self, upto: u32) {
        self.discard_tombstones(upto);
    }
}

impl<K: Hash + Eq, V> Keyed<K, V> {
    #[doc(hidden)]
    #[deprecated(note = "use `prefetch`")]
    pub fn fetch(&self, keys: impl Iterator<Item = K>) {
        self.prefetch(keys);
    }
}

#[cfg(feature = "fjall")]
impl<K, V> crate::KeyedTree<K, V>
where
    K: Hash + Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    #[must_use]
    #[doc(hidden)]
    #[deprecated(note = "use `has_changes_since`")]
    pub fn remembers(&self, since: u32) -> bool {
        self.has_changes_since(since)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `discard_changes`")]
    pub fn forget(&mut self, upto: u32) {
        self.discard_changes(upto);
    }
}
