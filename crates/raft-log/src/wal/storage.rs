//! The operations that the log needs from a disk.

use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

/// Named files. A write is durable only after [`sync`](Self::sync) has returned.
pub trait Storage {
    /// Returns the names of all files, in any order.
    ///
    /// # Errors
    ///
    /// [`StorageError`] of the disk; the same for all these methods.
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
    /// [`StorageError`], also if the file is too short.
    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError>;

    /// Writes all of `bytes` at `offset`. Creates the file or extends it if necessary.
    ///
    /// # Errors
    ///
    /// [`StorageError`]; any part of `bytes` may have been written.
    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError>;

    /// Makes the file durable: its contents, its length, and its existence.
    ///
    /// # Errors
    ///
    /// [`StorageError`]; any part of the data written since the last successful call may be lost,
    /// and a second call may not report this.
    fn sync(&mut self, name: &str) -> Result<(), StorageError>;

    /// Makes two files durable. If the disk can sync both at the same time, this takes only as long
    /// as the slower of them.
    ///
    /// # Errors
    ///
    /// [`StorageError`]; either of them may be durable or not.
    fn sync_both(&mut self, one: &str, other: &str) -> Result<(), StorageError> {
        self.sync(one)?;
        self.sync(other)
    }

    /// Removes the file durably.
    ///
    /// # Errors
    ///
    /// [`StorageError`]; the file may or may not still exist.
    fn remove(&mut self, name: &str) -> Result<(), StorageError>;

    /// Renames the file durably. By default this copies it.
    ///
    /// # Errors
    ///
    /// [`StorageError`]; the file may have its old or its new name, or there may be an incomplete
    /// file with the new name.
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
    /// EIO, and all other errors.
    #[error("the disk failed with error {code}")]
    Failed {
        /// The operating system's error number, or 0 if there is none.
        code: i32,
    },
}
