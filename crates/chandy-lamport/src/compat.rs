//! Old names of renamed items, kept for backward compatibility.

use alloc::string::String;
use alloc::vec::Vec;
use core::hash::Hash;

use schema_codec::SchemaError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::manifest::ManifestError;
use crate::recovery::Recovered;
use crate::{Coordinator, Keyed, Manifest, Process, SnapshotId};

// A re-export cannot warn. These remain because an alias serves neither `use Enum::Variant` nor a
// trait, and because an alias with its target's name would make two glob imports ambiguous.
pub(crate) mod root {
    /// Deprecated: use `ChannelEnd`.
    #[doc(hidden)]
    pub use crate::ChannelEnd as Place;
    /// Deprecated: use `Envelope`.
    #[doc(hidden)]
    pub use crate::Envelope as Wire;
    /// Deprecated: use `error::StepError`.
    #[doc(hidden)]
    pub use crate::error::StepError;
    /// Deprecated: use `error::TopologyError`.
    #[doc(hidden)]
    pub use crate::error::TopologyError as ShapeError;
    /// Deprecated: use `manifest::File`.
    #[doc(hidden)]
    pub use crate::manifest::File;
    /// Deprecated: use `manifest::ManifestError`.
    #[doc(hidden)]
    pub use crate::manifest::ManifestError;
    /// Deprecated: use `manifest::NAME_MAX`.
    #[doc(hidden)]
    pub use crate::manifest::NAME_MAX;
    /// Deprecated: use `manifest::Part`.
    #[doc(hidden)]
    pub use crate::manifest::Part;
    /// Deprecated: use `manifest::Task`.
    #[doc(hidden)]
    pub use crate::manifest::Task;
    /// Deprecated: use `mutation::Mutation`.
    #[cfg(feature = "mutation")]
    #[doc(hidden)]
    pub use crate::mutation::Mutation;
    /// Deprecated: use `recovery::PlanError`.
    #[doc(hidden)]
    pub use crate::recovery::PlanError;
    /// Deprecated: use `recovery::Recovered`.
    #[doc(hidden)]
    pub use crate::recovery::Recovered;
    #[deprecated(since = "0.1.1", note = "use `recovery::RestorePlan`")]
    #[doc(hidden)]
    pub type Restore<'a> = crate::recovery::RestorePlan<'a>;
    /// Deprecated: use `recovery::SkipReason`.
    #[doc(hidden)]
    pub use crate::recovery::SkipReason as Unusable;
    /// Deprecated: use `recovery::plan`.
    #[doc(hidden)]
    pub use crate::recovery::plan;
    #[deprecated(since = "0.1.1", note = "use `state::KeyedSnapshot`")]
    #[doc(hidden)]
    pub type Written<K, V> = crate::state::KeyedSnapshot<K, V>;
    /// Deprecated: use `state::StateError`.
    #[doc(hidden)]
    pub use crate::state::StateError;
    /// Deprecated: use `state::TreeError`.
    #[cfg(feature = "fjall")]
    #[doc(hidden)]
    pub use crate::state::TreeError;
    /// Deprecated: use `state::TreeFiles`.
    #[cfg(feature = "fjall")]
    #[doc(hidden)]
    pub use crate::state::TreeFiles;
    /// Deprecated: use `state::stable_hash`.
    #[doc(hidden)]
    pub use crate::state::stable_hash;
    #[cfg(feature = "object-store")]
    #[deprecated(since = "0.1.1", note = "use `storage::ObjectStorage`")]
    #[doc(hidden)]
    pub type Objects = crate::storage::ObjectStorage;
    /// Deprecated: use `storage::StorageLock`.
    #[doc(hidden)]
    pub use crate::storage::StorageLock;
}

#[cfg(feature = "sim")]
pub(crate) mod sim {
    #[deprecated(since = "0.1.1", note = "use `sim::Exploration`")]
    #[doc(hidden)]
    pub type Explored = crate::sim::Exploration;
    #[deprecated(since = "0.1.1", note = "use `sim::SequenceSet`")]
    #[doc(hidden)]
    pub type Seen = crate::sim::SequenceSet;
}

#[doc(hidden)]
#[deprecated(
    since = "0.1.1",
    note = "use `schema::restore`, which refuses a migration that loses data"
)]
pub fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, SchemaError> {
    schema_codec::from_bytes_unchecked(bytes)
}

impl Coordinator {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `in_progress`")]
    pub fn under_way(&self) -> impl Iterator<Item = SnapshotId> + '_ {
        self.in_progress()
    }
}

impl<M> Process<M> {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `in_progress`")]
    pub fn under_way(&self) -> impl Iterator<Item = SnapshotId> + '_ {
        self.in_progress()
    }
}

impl<K: Hash + Eq + Clone + Serialize, V: Clone + Serialize> Keyed<K, V> {
    #[deprecated(since = "0.1.1", note = "use `buckets_per_write`")]
    #[doc(hidden)]
    pub fn pace(&self) -> usize {
        self.buckets_per_write()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `discard_tombstones`")]
    pub fn forget_removed(&mut self, upto: u32) {
        self.discard_tombstones(upto);
    }
}

impl<K: Hash + Eq, V> Keyed<K, V> {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `prefetch`")]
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
    #[deprecated(since = "0.1.1", note = "use `has_changes_since`")]
    pub fn remembers(&self, since: u32) -> bool {
        self.has_changes_since(since)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `discard_changes`")]
    pub fn forget(&mut self, upto: u32) {
        self.discard_changes(upto);
    }
}

impl Manifest {
    #[deprecated(since = "0.1.1", note = "use `to_bytes_with_notes`")]
    #[doc(hidden)]
    pub fn to_bytes_with(&self, notes: &[u8]) -> Vec<u8> {
        self.to_bytes_with_notes(notes)
    }

    #[deprecated(since = "0.1.1", note = "use `from_bytes_with_notes`")]
    #[doc(hidden)]
    pub fn from_bytes_with(bytes: &[u8]) -> Result<(Self, Vec<u8>), ManifestError> {
        Self::from_bytes_with_notes(bytes)
    }
}

impl Recovered {
    #[deprecated(since = "0.1.1", note = "use `obsolete_files`")]
    #[doc(hidden)]
    pub fn unneeded<'a>(&self, names: &'a [String]) -> Vec<&'a str> {
        self.obsolete_files(names)
    }
}

#[cfg(feature = "sim")]
impl crate::sim::World {
    #[deprecated(since = "0.1.1", note = "use `check_final_state`")]
    #[doc(hidden)]
    pub fn judge(&self) -> Result<(), crate::sim::Violation> {
        self.check_final_state()
    }
}

#[cfg(feature = "sim")]
impl crate::sim::Random {
    #[deprecated(since = "0.1.1", note = "use `next_u64`")]
    #[doc(hidden)]
    pub fn draw(&mut self) -> u64 {
        self.next_u64()
    }
}
