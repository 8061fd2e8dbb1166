//! The operations that the log needs from a disk.

use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::fmt;

/// A flat collection of named files. A write is durable only after [`sync`](Self::sync) has
/// returned.
pub trait Storage {
    /// Returns the names of all files, in any order.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the disk fails. This applies to every method of the trait.
    fn list(&self) -> Result<Vec<String>, StorageError>;

    /// Returns a file's length in bytes.
    ///
    /// # Errors
    ///
    /// [`StorageError::NotFound`] if there is no such file.
    fn len(&self, name: &str) -> Result<u64, StorageError>;

    /// Fills `bytes` from the file, starting at `offset`.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the disk fails or the file is too short.
    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError>;

    /// Writes all of `bytes` at `offset`. Creates the file or extends it if necessary.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the disk fails. Any part of `bytes` may have been written.
    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError>;

    /// Makes the file durable: its contents, its length, and its existence.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the disk fails. Any data written since the last successful sync may be
    /// lost, even if a retry reports success.
    fn sync(&mut self, name: &str) -> Result<(), StorageError>;

    /// Makes two files durable. An implementation may sync them in parallel, so that the call takes
    /// only as long as the slower sync.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the disk fails. Each file may or may not be durable.
    fn sync_both(&mut self, one: &str, other: &str) -> Result<(), StorageError> {
        self.sync(one)?;
        self.sync(other)
    }

    /// Removes the file durably.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the disk fails. The file may or may not still exist.
    fn remove(&mut self, name: &str) -> Result<(), StorageError>;

    /// Renames the file durably. The default implementation copies the file and removes the
    /// original.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the disk fails. The file may then have either name, and an incomplete
    /// copy may exist under the new name.
    fn rename(&mut self, name: &str, new: &str) -> Result<(), StorageError> {
        let (length, mut at) = (self.len(name)?, 0);
        while at < length {
            let part = (length - at).min(1 << 16);
            let mut bytes = vec![0; usize::try_from(part).map_err(|_| StorageError::NoSpace)?];
            self.read(name, at, &mut bytes)?;
            self.write(new, at, &bytes)?;
            at += part;
        }
        self.sync(new)?;
        self.remove(name)
    }

    /// Excludes other writers of the log until the storage is dropped. A [`Wal`](super::Wal) calls
    /// this before it reads the log. The default implementation locks nothing.
    ///
    /// # Errors
    ///
    /// [`StorageError::IN_USE`] if there is another writer.
    fn lock_for_wal(&mut self) -> Result<(), StorageError> {
        Ok(())
    }
}

/// An error reported by the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// There is no such file.
    #[error("no such file")]
    NotFound,
    /// The disk is full (ENOSPC).
    #[error("no space is left")]
    NoSpace,
    /// Any other error, such as EIO.
    #[error(fmt = describe_failure)]
    Failed {
        /// The operating system's error number, or 0 if there is none.
        code: i32,
    },
}

/// `-EBUSY`. The operating system's error numbers are positive.
const IN_USE_CODE: i32 = -16;

impl StorageError {
    /// Another process has opened the log, this process has reopened it, or its lock file was
    /// deleted.
    pub const IN_USE: Self = Self::Failed { code: IN_USE_CODE };
}

fn describe_failure(code: &i32, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match *code {
        IN_USE_CODE => f.write_str("another writer has opened this log, or its lock file was deleted: stop all other writers, and open it again"),
        code => write!(f, "the disk failed with error {code}"),
    }
}
