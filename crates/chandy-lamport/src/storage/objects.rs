//! Snapshot storage in an object store.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use std::hash::{BuildHasher, RandomState};
use std::time::SystemTime;

use blocking_store::{BlockingStore, RuntimeHandle, optional};
use object_store::path::Path;
use object_store::{Error, ObjectStore, Result};
use parking_lot::{Mutex, MutexGuard};

use super::{Storage, StorageLock};
use crate::SnapshotId;
use crate::name::FileKind;
use crate::recovery::highest_snapshot_id;

/// Holds the token of the job that has locked the storage last.
const OWNER_FILE: &str = ".job.owner";
/// Precedes the ID in the name of an empty object, which says that a job may write that snapshot.
const RESERVATION_PREFIX: &str = ".job.reserved-";

/// Stores snapshot files as objects directly under one prefix of an object store. Each write is
/// atomic, and a request to a remote store carries at most 8 MiB.
///
/// With `LocalFileSystem`, files survive a machine crash only if its `fsync` option is enabled.
/// [`Directory`](crate::Directory) always syncs its files.
///
/// An object store cannot tell whether a job has ended, so [`Storage::lock_for_job`] always
/// succeeds. An earlier job that is still running then fails at its next change.
#[derive(Clone, Debug)]
pub struct ObjectStorage {
    store: BlockingStore,
    prefix: Path,
    token: Token,
}

/// The state of a job that has locked the storage.
#[derive(Debug)]
struct Owner {
    token: String,
    /// The reservations in the store.
    reserved: Mutex<BTreeSet<SnapshotId>>,
}

/// This job, while it holds the lock. A clone that locks again gets its own.
#[derive(Debug, Default)]
struct Token(Mutex<Weak<Owner>>);

impl Token {
    fn slot(&self) -> MutexGuard<'_, Weak<Owner>> {
        self.0.lock()
    }
}

impl Clone for Token {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.slot().clone()))
    }
}

impl ObjectStorage {
    /// Uses the objects directly under `prefix` in `store`.
    pub fn new(store: Arc<dyn ObjectStore>, prefix: Path) -> Self {
        Self {
            store: BlockingStore::new(store),
            prefix,
            token: Token::default(),
        }
    }

    /// Uses the objects directly under a URL such as `s3://bucket/job`, which needs the feature
    /// `s3`. Requests to S3 then time out only if they make no progress.
    ///
    /// `variables` has the store's settings, such as `AWS_ENDPOINT`. Pass `std::env::vars()` to
    /// take them from the environment.
    ///
    /// # Errors
    ///
    /// If `url` is not a URL, the scheme is not available, or the credentials would have to come
    /// from `AWS_PROFILE`.
    pub fn at(
        url: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> std::io::Result<Self> {
        let (store, prefix) = BlockingStore::from_url_in(url, variables)?;
        Ok(Self {
            store,
            prefix,
            token: Token::default(),
        })
    }

    /// Sets the runtime on which operations run. Stores that use the network require a runtime.
    #[must_use]
    pub fn on(self, runtime: RuntimeHandle) -> Self {
        Self {
            store: self.store.on(runtime),
            ..self
        }
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }

    /// Returns the names of the files, and the reservations.
    fn list(&self) -> Result<(Vec<String>, BTreeSet<SnapshotId>)> {
        let mut names = Vec::new();
        let mut reserved = BTreeSet::new();
        let listed = self.store.list(&self.prefix)?;
        for name in listed
            .objects
            .iter()
            .filter_map(|it| it.location.filename())
        {
            match name.strip_prefix(RESERVATION_PREFIX).map(str::parse) {
                Some(Ok(id)) => _ = reserved.insert(SnapshotId(id)),
                _ if name == OWNER_FILE => {}
                _ => names.push(name.to_string()),
            }
        }
        Ok((names, reserved))
    }

    /// A write can arrive long after its check of the owner. A job that takes over after that check
    /// finds the earlier reservation and uses higher IDs, so the write replaces none of its files.
    fn reserve_id_of(&self, name: &str) -> Result<()> {
        let Some(owner) = self.token.slot().upgrade() else {
            return Ok(());
        };
        if FileKind::parse(name).is_none() {
            return Ok(());
        }
        let id = highest_snapshot_id(&[name.into()]);
        let mut reserved = owner.reserved.lock();
        if reserved.last() >= Some(&id) {
            return Ok(());
        }
        self.store.put(&self.path(&reservation_name(id)), &[])?;
        for lower in core::mem::replace(&mut *reserved, [id].into()) {
            optional(self.store.delete(&self.path(&reservation_name(lower))))?;
        }
        Ok(())
    }

    /// Fails if this job has locked the storage, and another one has done so since.
    fn check_owner(&self) -> Result<()> {
        let Some(owner) = self.token.slot().upgrade() else {
            return Ok(());
        };
        match self.read(OWNER_FILE)? {
            Some(token) if token != owner.token.as_bytes() => {}
            _ => return Ok(()),
        }
        let text = format!(
            "another job has taken over {:?}: stop one of them, or give each its own prefix",
            self.prefix.as_ref()
        );
        Err(Error::Generic {
            store: "snapshot",
            source: text.into(),
        })
    }
}

fn reservation_name(id: SnapshotId) -> String {
    format!("{RESERVATION_PREFIX}{}", id.0)
}

impl Storage for ObjectStorage {
    type Error = Error;

    fn put(&mut self, name: &str, bytes: &[u8]) -> Result<()> {
        self.reserve_id_of(name)?;
        self.check_owner()?;
        self.store.put(&self.path(name), bytes)?;
        // A job that has taken over meanwhile may not have seen this file, so it must not count.
        self.check_owner()
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        optional(self.store.get(&self.path(name)))
    }

    fn names(&self) -> Result<Vec<String>> {
        let (mut names, reserved) = self.list()?;
        // The IDs of new snapshots follow the highest number in these names.
        let highest = highest_snapshot_id(&names);
        if let Some(id) = reserved.last().filter(|id| **id > highest) {
            names.push(reservation_name(*id));
        }
        Ok(names)
    }

    fn delete(&mut self, name: &str) -> Result<()> {
        self.check_owner()?;
        optional(self.store.delete(&self.path(name))).map(drop)
    }

    fn lock_for_job(&self) -> Result<StorageLock> {
        let random = RandomState::new().hash_one(SystemTime::now());
        let token = format!("{random:016x}");
        self.store.put(&self.path(OWNER_FILE), token.as_bytes())?;
        let reserved = Mutex::new(self.list()?.1);
        let owner = Arc::new(Owner { token, reserved });
        *self.token.slot() = Arc::downgrade(&owner);
        Ok(StorageLock::new(owner))
    }
}
