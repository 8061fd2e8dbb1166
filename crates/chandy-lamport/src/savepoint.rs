//! Savepoints: named copies of snapshots, which stay in the storage until they are deleted.
//!
//! A savepoint consists of numbered data files (`savepoint-NAME.0.data` and so on) and the manifest
//! `savepoint-NAME.manifest`, which is written last. These files can be copied to another storage.
//!
//! ```
//! use chandy_lamport::{Manifest, MemoryStorage, SnapshotId, Storage, savepoint};
//!
//! let mut storage = MemoryStorage::default();
//! let manifest = Manifest { id: 1, key_groups: 128, parts: Vec::new() };
//! storage.put(&Manifest::name(SnapshotId(1)), &manifest.to_bytes())?;
//! savepoint::create(&mut storage, "before-upgrade")?;
//! assert_eq!(savepoint::restore(&mut storage, "before-upgrade")?, SnapshotId(2));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::manifest::File;
use crate::name::SAVEPOINT_PREFIX;
use crate::recovery::highest_snapshot_id;
use crate::{Manifest, Schedule, SnapshotId, Storage, recover};

/// Why an operation on a savepoint has failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SavepointError<E> {
    /// The storage failed, or a running job holds its lock.
    #[error("{0}")]
    Storage(E),
    /// The name cannot be part of a file name.
    #[error(
        "invalid savepoint name {0:?}: use 1 to {NAME_MAX} ASCII letters, digits, '-', '_' and '.'"
    )]
    Name(String),
    /// A savepoint with this name already exists.
    #[error("savepoint {0:?} already exists: delete it, or choose another name")]
    Exists(String),
    /// No savepoint has this name.
    #[error("there is no savepoint {0:?}: list the savepoints to see their names")]
    NotFound(String),
    /// The storage has no complete snapshot.
    #[error("there is no complete snapshot to save: run the job until it has taken one")]
    NoSnapshot,
    /// The running job has repeatedly deleted the snapshot that was being copied.
    #[error("the job replaces its snapshots faster than they can be copied: stop it first")]
    Busy,
    /// One of the savepoint's files is missing or corrupt.
    #[error("{0} is missing or damaged: restore it from a backup, or use another savepoint")]
    Damaged(String),
}

impl<E> From<E> for SavepointError<E> {
    fn from(error: E) -> Self {
        Self::Storage(error)
    }
}

/// Copies the newest complete snapshot to the savepoint `name`, and returns the snapshot's ID. The
/// job may keep running during the copy. A damaged snapshot is skipped, as in [`recover`].
///
/// # Errors
///
/// If the name is invalid or already in use, no snapshot can be copied, or the storage fails.
pub fn create<S: Storage>(
    storage: &mut S,
    name: &str,
) -> Result<SnapshotId, SavepointError<S::Error>> {
    let target = manifest_name(name)?;
    if storage.read(&target)?.is_some() {
        return Err(SavepointError::Exists(name.into()));
    }
    let mut error = SavepointError::NoSnapshot;
    // A running job may delete the snapshot during the copy. In that case, retry with a newer
    // snapshot.
    for _ in 0..ATTEMPTS_MAX {
        let Some(manifest) = recover(storage, &Schedule::every(1))?.manifest else {
            continue;
        };
        let id = SnapshotId(manifest.id);
        if let Some(bytes) = storage.read(&Manifest::name(id))?
            && copy_files(storage, &manifest, name)?
        {
            // The manifest comes last, so that an interrupted copy is not a savepoint.
            storage.put(&target, &bytes)?;
            return Ok(id);
        }
        delete_files(storage, name)?;
        error = SavepointError::Busy;
    }
    Err(error)
}

/// Copies a savepoint to a new snapshot, from which the job's next run resumes. Returns the ID of
/// the new snapshot. The savepoint is kept.
///
/// # Errors
///
/// If [a job holds the storage](Storage::lock_for_job), the savepoint is missing or damaged, or the
/// storage fails. The newest snapshot is then unchanged.
pub fn restore<S: Storage>(
    storage: &mut S,
    name: &str,
) -> Result<SnapshotId, SavepointError<S::Error>> {
    let source = manifest_name(name)?;
    let Some(bytes) = storage.read(&source)? else {
        return Err(SavepointError::NotFound(name.into()));
    };
    let Ok((mut manifest, notes)) = Manifest::from_bytes_with_notes(&bytes) else {
        return Err(SavepointError::Damaged(source));
    };
    // In an object store this stops a running job, so a wrong name is refused before.
    let _lock = storage.lock_for_job()?;
    // Never reuse the savepoint's original ID, so that a job can detect that it resumes from a
    // savepoint.
    let next = highest_snapshot_id(&storage.names()?).0 + 1;
    let id = SnapshotId(next + u64::from(next == manifest.id));
    manifest.id = id.0;
    let mut index = 0;
    for (task, part) in &mut manifest.parts {
        for (number, file) in (0..).zip(part.state.iter_mut().chain(&mut part.channels)) {
            let source = data_name(name, index);
            let Some(bytes) = storage.read(&source)?.filter(|bytes| file.matches(bytes)) else {
                return Err(SavepointError::Damaged(source));
            };
            // Copy the files, because the job deletes a snapshot's files when the snapshot expires.
            (file.name, file.since) = (File::state_name(*task, id, number), id.0);
            storage.put(&file.name, &bytes)?;
            index += 1;
        }
    }
    storage.put(&Manifest::name(id), &manifest.to_bytes_with_notes(&notes))?;
    Ok(id)
}

/// Returns the names of all savepoints, sorted.
///
/// # Errors
///
/// If the storage fails.
pub fn list<S: Storage>(storage: &S) -> Result<Vec<String>, S::Error> {
    let name = |file: &String| {
        Some(
            file.strip_prefix(SAVEPOINT_PREFIX)?
                .strip_suffix(MANIFEST_SUFFIX)?
                .into(),
        )
    };
    let mut names: Vec<String> = storage.names()?.iter().filter_map(name).collect();
    names.sort_unstable();
    Ok(names)
}

/// Deletes a savepoint, or the files that an interrupted [`create`] has left.
///
/// # Errors
///
/// If the savepoint does not exist, or the storage fails.
pub fn delete<S: Storage>(storage: &mut S, name: &str) -> Result<(), SavepointError<S::Error>> {
    let manifest = manifest_name(name)?;
    let exists = storage.read(&manifest)?.is_some();
    storage.delete(&manifest)?;
    delete_files(storage, name)?;
    exists
        .then_some(())
        .ok_or_else(|| SavepointError::NotFound(name.into()))
}

/// Copies a snapshot's files to the savepoint `name`. Returns `false` if the job has deleted one of
/// the files in the meantime.
fn copy_files<S: Storage>(
    storage: &mut S,
    manifest: &Manifest,
    name: &str,
) -> Result<bool, S::Error> {
    let (mut buffered, mut size) = (Vec::new(), 0);
    let mut files = manifest.files().enumerate().peekable();
    while let Some((index, file)) = files.next() {
        let Some(bytes) = storage
            .read(&file.name)?
            .filter(|bytes| file.matches(bytes))
        else {
            return Ok(false);
        };
        size += bytes.len();
        buffered.push((index, bytes));
        if size >= READ_AHEAD_BYTES || files.peek().is_none() {
            for (index, bytes) in buffered.drain(..) {
                storage.put(&data_name(name, index), &bytes)?;
            }
            size = 0;
        }
    }
    Ok(true)
}

fn delete_files<S: Storage>(storage: &mut S, name: &str) -> Result<(), S::Error> {
    for file in storage.names()? {
        let index = file.rsplit('.').nth(1).and_then(|index| index.parse().ok());
        if index.is_some_and(|index| file == data_name(name, index)) {
            storage.delete(&file)?;
        }
    }
    Ok(())
}

fn manifest_name<E>(name: &str) -> Result<String, SavepointError<E>> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=NAME_MAX).contains(&name.len()) || !name.bytes().all(allowed) {
        return Err(SavepointError::Name(name.into()));
    }
    Ok(format!("{SAVEPOINT_PREFIX}{name}{MANIFEST_SUFFIX}"))
}

fn data_name(name: &str, index: usize) -> String {
    format!("{SAVEPOINT_PREFIX}{name}.{index}.data")
}

const MANIFEST_SUFFIX: &str = ".manifest";
const NAME_MAX: usize = 100;
const ATTEMPTS_MAX: usize = 8;
/// Bytes to buffer before writing. Reading ahead shortens the time in which the job can delete the
/// source files.
const READ_AHEAD_BYTES: usize = 128 << 20;
