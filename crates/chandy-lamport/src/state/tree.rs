//! Keyed state in LSM trees on disk, for state larger than memory.

use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::hash::Hash;
use core::marker::PhantomData;
use core::ops::Range;
use core::sync::atomic::{AtomicU64, Ordering};
use std::fs;
use std::path::Path;

use durable_files::FileLock;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, UserKey};
use parking_lot::{Mutex, MutexGuard};
use schema_codec::Encoder;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::change_log::ChangeLog;
use super::file::{StateError, header, read};
use super::hash::stable_hash;
use super::old_values::OldValueSets;
use super::origin::{FileKeyGroups, check_skipped};
use super::refused::RefusedEpochs;
use super::tree_error::TreeError;
use super::tree_files::TreeFiles;
use super::view::{SnapshotLookup, View};
use crate::KeyGroups;

/// A scratch directory for [`KeyedTree`]s, which share its block cache and background threads. The
/// contents are temporary: a restarted job loads its state from a snapshot.
#[derive(Clone)]
pub struct Trees {
    pub(super) database: Database,
    /// The memtable size at which a tree is flushed. With a slow disk, up to five memtables may be
    /// in memory.
    memtable_limit: u64,
    /// Number of trees created so far.
    count: Arc<AtomicU64>,
    /// Prevents other processes from using the directory.
    _lock: Arc<FileLock>,
}

/// An on-disk map for a range of key groups. It uses the same snapshot format as
/// [`Keyed`](super::Keyed).
///
/// A snapshot is a point-in-time view of the tree, which later changes do not affect. [`TreeFiles`]
/// encodes the snapshot's files without borrowing the `KeyedTree`.
///
/// ```
/// use chandy_lamport::{KeyGroups, KeyedTree, Trees};
///
/// # let directory = tempfile::tempdir()?;
/// let (trees, groups) = (Trees::open(&directory, 64 << 20)?, KeyGroups::new(128).unwrap());
/// let mut visits = KeyedTree::<u64, u32>::new(&trees, groups, 0..128)?;
/// visits.change(&7, || 0, |count| *count += 1)?;
/// let (_, files) = visits.snapshot(None);
///
/// let mut restored = KeyedTree::<u64, u32>::new(&trees, groups, 0..128)?;
/// for file in files {
///     restored.load(&file?)?;
/// }
/// assert_eq!(restored.get(&7)?, Some(1));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct KeyedTree<K, V> {
    groups: KeyGroups,
    range: Range<u32>,
    trees: Trees,
    tree: Keyspace,
    /// Bytes inserted since the last memtable rotation.
    memtable_bytes: u64,
    /// The current epoch, which is the number of snapshots taken so far. Each entry records the
    /// epoch of its last update.
    epoch: u32,
    refused: RefusedEpochs,
    changed: ChangeLog,
    old_values: OldValueSets,
    /// The key encoder. It needs a mutex, because even a lookup through `&self` may extend the
    /// schema.
    keys: Mutex<Encoder>,
    values: Encoder,
    entries: PhantomData<fn() -> (K, V)>,
}

impl Trees {
    /// Opens a directory for trees, creating it if necessary. The trees share a block cache of
    /// `cache_bytes` bytes. In addition, each tree uses the following memory:
    ///
    /// - one memtable, or up to five if the disk is slow, after which updates block;
    /// - as much again while a snapshot's files are read, plus one memtable size for old values;
    /// - two memtable sizes for the log of changed keys, and nearly as much again while it is read.
    ///   If the log overflows, the next snapshot must be a full one.
    ///
    /// The memtable size is `cache_bytes / 8`, clamped to between 1 and 64 MiB. Only the entries
    /// `lock` and `chandy-lamport-trees` of the directory are used.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created or emptied, or another process is using it.
    pub fn open(directory: impl AsRef<Path>, cache_bytes: u64) -> Result<Self, TreeError> {
        durable_files::create_dir_all(directory.as_ref())?;
        let lock = FileLock::try_acquire(&directory.as_ref().join("lock"))?;
        let path = directory.as_ref().join(TREES_DIRECTORY);
        if path.try_exists()? {
            // Remove trees left by a process that was killed.
            fs::remove_dir_all(&path)?;
        }
        // The engine would follow the umask, and `directory` may be open to others.
        durable_files::create_dir_all(&path)?;
        let database = Database::builder(path)
            .cache_size(cache_bytes)
            // These files need not survive a crash.
            .manual_journal_persist(true)
            .temporary(true)
            .open()?;
        Ok(Self {
            database,
            memtable_limit: (cache_bytes / 8).clamp(MEMTABLE_BYTES_MIN, MEMTABLE_BYTES_MAX),
            count: Arc::default(),
            _lock: Arc::new(lock),
        })
    }
}

impl<K, V> KeyedTree<K, V>
where
    K: Hash + Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Creates empty state for the key groups in `range`.
    ///
    /// # Errors
    ///
    /// If the tree cannot be created on disk.
    pub fn new(trees: &Trees, groups: KeyGroups, range: Range<u32>) -> Result<Self, TreeError> {
        let name = format!("{}", trees.count.fetch_add(1, Ordering::Relaxed));
        let options = || {
            KeyspaceCreateOptions::default()
                .manual_journal_persist(true)
                // `insert` rotates the memtable before it reaches this size.
                .max_memtable_size(2 * trees.memtable_limit)
                .expect_point_read_hits(true)
        };
        // The change log may use a quarter of the cache size, since `memtable_limit` is an eighth.
        let changed_bytes = usize::try_from(2 * trees.memtable_limit).unwrap_or(usize::MAX);
        Ok(Self {
            groups,
            range,
            tree: trees.database.keyspace(&name, options)?,
            trees: trees.clone(),
            memtable_bytes: 0,
            epoch: 0,
            refused: RefusedEpochs::default(),
            changed: ChangeLog::new(changed_bytes),
            old_values: OldValueSets::default(),
            keys: Mutex::new(Encoder::verified::<K>()),
            values: Encoder::verified::<V>(),
            entries: PhantomData,
        })
    }

    /// Calls `change` on the value of a key, after inserting `init()` if the key is absent.
    ///
    /// # Errors
    ///
    /// If I/O or encoding fails, or the key is too long or outside this state's key groups.
    pub fn change<R>(
        &mut self,
        key: &K,
        init: impl FnOnce() -> V,
        change: impl FnOnce(&mut V) -> R,
    ) -> Result<R, TreeError> {
        let tree_key = self.tree_key_of(key)?;
        let found = self.find_for_update(&tree_key)?;
        // A key enters the change log only at its first update in an epoch.
        let is_first_change = found.as_ref().is_none_or(|(epoch, _)| *epoch < self.epoch);
        let mut value = found.map_or_else(init, |(_, value)| value);
        let result = change(&mut value);
        self.set(tree_key, is_first_change, &value)?;
        Ok(result)
    }

    /// Removes a key.
    ///
    /// # Errors
    ///
    /// Like [`change`](Self::change).
    pub fn remove(&mut self, key: &K) -> Result<Option<V>, TreeError> {
        let tree_key = self.tree_key_of(key)?;
        let Some((epoch, value)) = self.find_for_update(&tree_key)? else {
            return Ok(None);
        };
        if epoch < self.epoch {
            self.changed.add(&tree_key);
        }
        self.tree.remove(tree_key)?;
        Ok(Some(value))
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    ///
    /// Like [`change`](Self::change).
    pub fn get(&self, key: &K) -> Result<Option<V>, TreeError> {
        let found = self.find(&self.tree_key_of(key)?)?;
        Ok(found.map(|(_, value)| value))
    }

    /// Returns an iterator over all keys and values, ordered by key group.
    pub fn iter(&self) -> impl Iterator<Item = Result<(K, V), TreeError>> {
        let entries = View::new(&self.trees, &self.tree).entries();
        entries.map(|entry| {
            let (tree_key, value) = entry?;
            let key = self
                .key_encoder()
                .read_single(tree_key.get(GROUP_PREFIX_BYTES..).unwrap_or_default())?;
            Ok((key, self.values.read_single(split_epoch(&value)?.1)?))
        })
    }

    /// Takes a snapshot of the current state. Returns the snapshot's epoch and its files.
    ///
    /// If `since` is the epoch of an earlier snapshot, the files contain only the changes made
    /// after that snapshot. [`has_changes_since`](Self::has_changes_since) must return `true` for
    /// that epoch. Otherwise, the iterator yields an error instead of files.
    pub fn snapshot(&mut self, since: Option<u32>) -> (u32, TreeFiles) {
        let epoch = self.epoch;
        self.changed.end(epoch);
        let view = View::new(&self.trees, &self.tree);
        let origin = FileKeyGroups::new(self.groups, &self.range);
        let header = header(&origin, &self.key_encoder(), &self.values);
        let files = match since {
            Some(since) if !self.has_changes_since(since) => {
                self.refused.insert(epoch);
                TreeFiles::missing_changes(since)
            }
            Some(since) => {
                let capacity = usize::try_from(self.trees.memtable_limit).unwrap_or(usize::MAX);
                let saved = self.old_values.add(since, epoch, capacity);
                let lookup = SnapshotLookup::new(self.tree.clone(), epoch, saved, view);
                TreeFiles::increment(header, lookup, self.changed.since(since))
            }
            None => TreeFiles::full(header, view),
        };
        self.epoch += 1;
        (epoch, files)
    }

    /// Returns whether the change log still holds every change made after the snapshot `since`. The
    /// log is dropped when it exceeds the limit described in [`Trees::open`]. Returns `false` for
    /// the epoch of a refused snapshot.
    #[must_use]
    pub fn has_changes_since(&self, since: u32) -> bool {
        self.refused.allows_base(since, self.epoch) && self.changed.is_complete(since)
    }

    /// Drops the change log up to the snapshot `upto`. Call this once no incremental snapshot will
    /// use an earlier base.
    pub fn discard_changes(&mut self, upto: u32) {
        self.changed.discard_changes(upto);
        self.refused.discard_before(upto);
    }

    /// Loads a snapshot file into this state, like [`Keyed::restore`](super::Keyed::restore).
    ///
    /// # Errors
    ///
    /// If `bytes` is not a valid snapshot file, or I/O fails. Some entries may already have been
    /// added.
    pub fn load(&mut self, bytes: &[u8]) -> Result<(), TreeError> {
        let (origin, bytes) = FileKeyGroups::split(bytes)?;
        // Loading overwrites values without saving them, so pending snapshots must use their views.
        self.old_values.mark_partial();
        let tree = self.tree.clone();
        // Files written by a tree are sorted, so they can be bulk-ingested, bypassing the journal
        // and the memtable. Small files are inserted normally, to avoid many small tables.
        let is_large = bytes.len() as u64 >= MEMTABLE_BYTES_MIN;
        let mut ingestion = is_large.then(|| tree.start_ingestion()).transpose()?;
        let mut last = None;
        read(bytes, |key: K, value: Option<V>| {
            let tree_key = match self.tree_key_of(&key) {
                Err(TreeError::Elsewhere(_)) => return Ok(check_skipped(origin.as_ref(), &key)?),
                tree_key => tree_key?,
            };
            // Before the first snapshot, there is no base for an increment.
            if self.epoch > 0 {
                self.changed.add(&tree_key);
            }
            match (&mut ingestion, &value) {
                (Some(ingestion), Some(value))
                    if last.as_ref().is_none_or(|last| *last < tree_key) =>
                {
                    last = Some(tree_key.clone());
                    return Ok(ingestion.write(tree_key, self.encode_value(value)?)?);
                }
                // Tombstones at the start of the file do not end the ingestion, because they
                // precede all ingested entries.
                (Some(_), None) if last.is_none() => {}
                // Finish the ingestion first, so that the following writes take precedence over it.
                _ => ingestion
                    .take()
                    .map_or(Ok(()), |ingestion| ingestion.finish())?,
            }
            match value {
                Some(value) => self.set(tree_key, false, &value),
                None => Ok(self.tree.remove(tree_key)?),
            }
        })?;
        Ok(ingestion.map_or(Ok(()), |ingestion| ingestion.finish())?)
    }

    fn find(&self, tree_key: &UserKey) -> Result<Option<(u32, V)>, TreeError> {
        let Some(bytes) = self.tree.get(tree_key)? else {
            return Ok(None);
        };
        let (epoch, value) = split_epoch(&bytes)?;
        Ok(Some((epoch, self.values.read_single(value)?)))
    }

    /// Like [`find`](Self::find), but also saves the old value for the incremental snapshots that
    /// are still being read.
    fn find_for_update(&self, tree_key: &UserKey) -> Result<Option<(u32, V)>, TreeError> {
        let Some(bytes) = self.tree.get(tree_key)? else {
            return Ok(None);
        };
        let (epoch, value) = split_epoch(&bytes)?;
        if epoch < self.epoch {
            self.old_values.save_old_value(tree_key, epoch, &bytes);
        }
        Ok(Some((epoch, self.values.read_single(value)?)))
    }

    fn set(
        &mut self,
        tree_key: UserKey,
        is_first_change: bool,
        value: &V,
    ) -> Result<(), TreeError> {
        let entry = self.encode_value(value)?;
        if is_first_change {
            self.changed.add(&tree_key);
        }
        self.insert(tree_key, entry)
    }

    /// Encodes a value for storage in the tree, prefixed with the current epoch.
    fn encode_value(&mut self, value: &V) -> Result<Vec<u8>, TreeError> {
        let mut bytes = Vec::with_capacity(ENTRY_CAPACITY);
        bytes.extend(self.epoch.to_le_bytes());
        self.values.write_single(value, &mut bytes)?;
        Ok(bytes)
    }

    fn key_encoder(&self) -> MutexGuard<'_, Encoder> {
        self.keys.lock()
    }

    /// Inserts an entry, and rotates a full memtable on this thread. fjall would queue the rotation
    /// behind compactions, letting memory grow; rotating here applies backpressure instead.
    fn insert(&mut self, tree_key: UserKey, value: Vec<u8>) -> Result<(), TreeError> {
        self.memtable_bytes += (tree_key.len() + value.len()) as u64;
        self.tree.insert(tree_key, value)?;
        if self.memtable_bytes > self.trees.memtable_limit {
            self.memtable_bytes = 0;
            self.tree.rotate_memtable()?;
        }
        Ok(())
    }

    /// Encodes a key, prefixed with its big-endian key group so that the tree is sorted by group.
    fn tree_key_of(&self, key: &K) -> Result<UserKey, TreeError> {
        let group = self.groups.of_hash(stable_hash(key));
        if !self.range.contains(&group) {
            return Err(TreeError::Elsewhere(group));
        }
        let mut bytes = Vec::with_capacity(ENTRY_CAPACITY);
        bytes.extend(group.to_be_bytes());
        self.key_encoder().write_single(key, &mut bytes)?;
        if bytes.len() > KEY_MAX {
            return Err(TreeError::LongKey(bytes.len()));
        }
        Ok(bytes.into())
    }
}

/// Splits a stored value into the epoch of its last change and the encoded value.
pub(super) fn split_epoch(value: &[u8]) -> Result<(u32, &[u8]), StateError> {
    let (epoch, value) = value.split_first_chunk().ok_or(StateError::Form)?;
    Ok((u32::from_le_bytes(*epoch), value))
}

impl<K, V> Drop for KeyedTree<K, V> {
    fn drop(&mut self) {
        // Ignore errors, because leftover files are deleted with the directory. Snapshots that are
        // still being read keep their data alive.
        _ = self.trees.database.delete_keyspace(self.tree.clone());
    }
}

impl fmt::Debug for Trees {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} trees", self.database.keyspace_count())
    }
}

impl<K, V> fmt::Debug for KeyedTree<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "groups {:?} on disk", self.range)
    }
}

/// The subdirectory that holds the trees, and is deleted with them.
const TREES_DIRECTORY: &str = "chandy-lamport-trees";
/// The length of the key-group prefix of a key.
pub(super) const GROUP_PREFIX_BYTES: usize = 4;
pub(super) const KEY_MAX: usize = 65_535;
/// Bounds of the memtable size. Smaller memtables cause many small files; larger ones are no
/// faster.
const MEMTABLE_BYTES_MIN: u64 = 1 << 20;
const MEMTABLE_BYTES_MAX: u64 = 64 << 20;
/// The initial buffer size for encoding a key or value. Most keys and values fit without a
/// reallocation.
const ENTRY_CAPACITY: usize = 64;
