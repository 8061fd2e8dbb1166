//! Locks of a guest without a cache, which exclude the host and other guests.
//!
//! Linux arbitrates locks among its own processes, and then sends `flock` and `fcntl` locks as the
//! same message, without an owner. The server therefore cannot tell what is still locked after an
//! unlock. It takes both kinds of lock on the whole host file, and holds them until the guest has
//! closed every fid that it locked.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use host_directory::{FileLocks, Lock, LockClass, LockKind, host};
use rustix::io::Errno;

use super::wire::{Fields, Put};
use super::{Folder, InvalidFolderState};

// `P9_LOCK_*`.
const SUCCESS: u8 = 0;
const BLOCKED: u8 = 1;
const TYPE_READ: u8 = 0;
const TYPE_WRITE: u8 = 1;
const TYPE_UNLOCK: u8 = 2;

/// The locked files, by device and inode.
pub(super) type Locks = BTreeMap<(u64, u64), LockedFile>;

#[derive(Debug)]
pub(super) struct LockedFile {
    locks: FileLocks,
    kind: LockKind,
    fids: BTreeSet<u32>,
}

/// The saved locks of a [`Folder`] with an [uncached guest](Folder::with_uncached_guest).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LockState(Vec<(u32, LockKind)>);

impl Folder {
    /// Declares that the guest mounts with `cache=none`, the only mode that loses no data. Its
    /// writes are applied as they are, and its locks exclude the host until it closes the file.
    #[must_use]
    pub fn with_uncached_guest(mut self) -> Self {
        self.locks = Some(Locks::new());
        self
    }

    /// Returns the locks to save along with [`state`](Self::state). Returns `None` if the guest
    /// uses a cache.
    #[must_use]
    pub fn lock_state(&self) -> Option<LockState> {
        let files = self.locks.as_ref()?.values();
        Some(LockState(
            files
                .flat_map(|file| file.fids.iter().map(|&fid| (fid, file.kind)))
                .collect(),
        ))
    }

    /// Restores the result of [`lock_state`](Self::lock_state), after [`restore`](Self::restore).
    ///
    /// # Errors
    ///
    /// If another process holds one of the locks.
    pub fn restore_locks(&mut self, state: Option<LockState>) -> Result<(), InvalidFolderState> {
        self.locks = state.as_ref().map(|_| Locks::new());
        if self.locks.is_some() {
            self.write_back = self.write_back.without_open_files();
        }
        for (number, kind) in state.into_iter().flat_map(|state| state.0) {
            // The fids of removed files are not saved.
            let Ok(fid) = self.fids.get(number) else {
                continue;
            };
            let path = self.export.path_of(&fid.path).unwrap_or_default();
            self.take_lock(number, kind)
                .map_err(|error| InvalidFolderState::Open {
                    number,
                    path,
                    source: error.into(),
                })?;
        }
        Ok(())
    }

    pub(super) fn lock(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let number = fields.u32()?;
        self.fids.get(number)?.file()?;
        let (kind, _flags, range) = (fields.u8()?, fields.u32()?, (fields.u64()?, fields.u64()?));
        if self.locks.is_none() && kind != TYPE_UNLOCK {
            self.audit.note_local_lock(&self.fids.get(number)?.path);
        }
        let taken = match kind {
            TYPE_UNLOCK => Ok(()),
            // Take a shared lock only for a whole-file read lock or on a read-only share. Databases
            // upgrade their byte-range read locks, which would deadlock if two guests each held a
            // shared lock on the whole file.
            TYPE_READ if range == (0, 0) || self.is_read_only() => {
                self.take_lock(number, LockKind::Shared)
            }
            _ => self.take_lock(number, LockKind::Exclusive),
        };
        reply.put_u8(match taken {
            Err(Errno::AGAIN) => BLOCKED,
            taken => taken.map(|()| SUCCESS)?,
        });
        Ok(())
    }

    fn take_lock(&mut self, number: u32, kind: LockKind) -> Result<(), Errno> {
        let (Some(files), path) = (&mut self.locks, &self.fids.get(number)?.path) else {
            return Ok(());
        };
        let status = host::status(path)?;
        let file = match files.entry((host::device(&status), status.stx_ino)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(LockedFile {
                locks: FileLocks::new(&self.export, path)?,
                kind: LockKind::Unlocked,
                fids: BTreeSet::new(),
            }),
        };
        file.fids.insert(number);
        let mut set = |kind| {
            let mut set = |class, kind| file.locks.set(&self.export, Lock::new(class, kind, 0));
            match set(LockClass::Record, kind) {
                // Fall back to a shared lock, because an exclusive record lock needs write access,
                // unlike `flock`.
                Err(Errno::ROFS | Errno::ACCESS | Errno::TXTBSY) => {
                    set(LockClass::Record, LockKind::Shared)
                }
                result => result,
            }?;
            set(LockClass::Flock, kind)
        };
        if kind > file.kind {
            set(kind).or_else(|error| set(file.kind).and(Err(error)))?;
            file.kind = kind;
        }
        Ok(())
    }

    pub(super) fn release_lock(&mut self, number: u32) {
        if let Some(files) = &mut self.locks {
            files.retain(|_, file| !(file.fids.remove(&number) && file.fids.is_empty()));
        }
    }

    pub(super) fn getlock(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let file = self.fids.get(fields.u32()?)?.file()?;
        // Test for an exclusive lock, because Linux does not send the lock type that the program
        // asked about.
        let (_kind, start, length) = (fields.u8()?, fields.u64()?, fields.u64()?);
        let mut wanted = Lock::new(LockClass::Record, LockKind::Exclusive, 0);
        (wanted.start, wanted.end) = (
            start,
            start.saturating_add(length.wrapping_sub(1)).min(Lock::END),
        );
        let status = host::status(file)?;
        let found = match self
            .locks
            .as_ref()
            .map(|files| files.get(&(host::device(&status), status.stx_ino)))
        {
            None => None,
            Some(Some(own)) => own.locks.host_conflict(&wanted)?,
            Some(None) => FileLocks::new(&self.export, file)?.host_conflict(&wanted)?,
        };
        reply.put_u8(match found.map(|lock| lock.kind) {
            None => TYPE_UNLOCK,
            Some(LockKind::Shared) => TYPE_READ,
            Some(_) => TYPE_WRITE,
        });
        reply.put_u64(start);
        reply.put_u64(length);
        reply.put_u32(fields.u32()?);
        reply.put_string(fields.string()?);
        Ok(())
    }
}
