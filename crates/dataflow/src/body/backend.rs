//! The storage of keyed state: in memory, or on disk.

use std::hash::Hash;

use chandy_lamport::Keyed;

#[cfg(feature = "fjall")]
use crate::body::disk::Disk;
use crate::body::{StateFiles, TaskInfo};
use crate::error::restore_error::schema_error_for;
use crate::{Record, TaskError};

/// Selects where a program stores its keyed state. All backends use the same snapshot format, so a
/// job can switch backends between runs.
#[derive(Clone, Debug, Default)]
pub enum Backend {
    /// Keeps state in hash tables in memory.
    #[default]
    Memory,
    /// Keeps state in LSM trees on disk, for state larger than memory.
    #[cfg(feature = "fjall")]
    Disk(chandy_lamport::Trees),
}

/// The keyed state of one task.
pub(crate) enum Table<K, V> {
    /// The state, and the name of its operator.
    Memory(Box<Keyed<K, V>>, String),
    #[cfg(feature = "fjall")]
    Disk(Box<Disk<K, V>>),
}

impl<K, V> Table<K, V>
where
    K: Record + Hash + Eq,
    V: Record,
{
    pub(crate) fn new(info: &TaskInfo, operator: &str) -> Self {
        match &info.backend {
            Backend::Memory => {
                let table = Keyed::new(info.key_groups, info.groups.clone());
                Self::Memory(Box::new(table.verified()), operator.into())
            }
            #[cfg(feature = "fjall")]
            Backend::Disk(trees) => Self::Disk(Box::new(Disk::new(trees.clone(), info, operator))),
        }
    }

    /// Updates the value of a key. `init` creates the value if the key has none.
    pub(crate) fn update<R>(
        &mut self,
        key: &K,
        init: impl FnOnce() -> V,
        update: impl FnOnce(&mut V) -> R,
    ) -> Result<R, TaskError> {
        match self {
            Self::Memory(table, _) => {
                let changed = table.try_change(key, init, update);
                changed.ok_or(TaskError::Misrouted)
            }
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.update(key, init, update),
        }
    }

    /// Updates the values for the keys of several records, in record order.
    pub(crate) fn update_each<T>(
        &mut self,
        records: Vec<T>,
        key: impl Fn(&T) -> K,
        init: impl Fn() -> V,
        update: impl FnMut(&K, &mut V, T),
    ) -> Result<(), TaskError> {
        match self {
            Self::Memory(table, _) => {
                let changed = table.change_each(records, key, init, update);
                changed.ok_or(TaskError::Misrouted)
            }
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.update_each(records, key, init, update),
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Result<Option<V>, TaskError> {
        match self {
            Self::Memory(table, _) => Ok(table.remove(key)),
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.remove(key),
        }
    }

    pub(crate) fn load(&mut self, file: &[u8]) -> Result<(), TaskError> {
        match self {
            Self::Memory(table, operator) => table
                .restore(file)
                .map_err(|error| schema_error_for(operator, error)),
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.load(file),
        }
    }

    /// Calls a function with each key and value.
    pub(crate) fn for_each(&mut self, mut f: impl FnMut(&K, &V)) -> Result<(), TaskError> {
        match self {
            Self::Memory(table, _) => {
                table.iter().for_each(|(key, value)| f(key, value));
                Ok(())
            }
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.for_each(f),
        }
    }

    /// Starts a snapshot of the current state. Returns the snapshot's epoch and whether it contains
    /// only the changes after epoch `since`. Call [`write`](Self::write) to produce its files.
    pub(crate) fn snapshot(&mut self, since: Option<u32>) -> Result<(u32, bool), TaskError> {
        match self {
            Self::Memory(table, _) => Ok((table.snapshot(since), since.is_some())),
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.snapshot(since),
        }
    }

    /// Serializes at least `buckets` more hash buckets for the pending snapshots. Returns the
    /// oldest snapshot once it is complete.
    pub(crate) fn write(&mut self, buckets: usize) -> Option<(u32, StateFiles)> {
        match self {
            Self::Memory(table, operator) => {
                let written = table.write(buckets.max(table.buckets_per_write()))?;
                let epoch = written.epoch;
                let operator = operator.clone();
                let file = move || {
                    written
                        .try_into_bytes()
                        .map_err(|error| schema_error_for(&operator, error))
                };
                Some((epoch, Box::new(std::iter::once_with(file))))
            }
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.take_oldest_snapshot(),
        }
    }

    pub(crate) fn abandon(&mut self, epoch: u32) {
        match self {
            Self::Memory(table, _) => table.abandon(epoch),
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.abandon(epoch),
        }
    }

    /// Discards the change tracking up to this epoch, which no future snapshot needs.
    pub(crate) fn discard_changes(&mut self, up_to: u32) {
        match self {
            Self::Memory(table, _) => table.discard_tombstones(up_to),
            #[cfg(feature = "fjall")]
            Self::Disk(disk) => disk.discard_changes(up_to),
        }
    }
}
