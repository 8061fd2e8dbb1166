//! A raw image: a file or block device that contains only the disk's sectors.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::lock::Lock;

/// A raw image.
#[derive(Debug)]
pub(crate) struct RawFile {
    pub(super) file: File,
    /// Length of the file in bytes when it was opened.
    length: u64,
    /// The file lock, which is held until the image is closed.
    _lock: Lock,
}

impl RawFile {
    pub(crate) fn new(file: File, length: u64, lock: Lock) -> Self {
        Self {
            file,
            length,
            _lock: lock,
        }
    }

    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Fills `buffer` from `offset`, padding a partial last sector with zeros. If the file has
    /// shrunk since it was opened, reading the missing data fails, like a medium error on a real
    /// disk.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let done = self.read_all(offset, buffer.len(), |done, at| {
            self.file.read_at(&mut buffer[done..], at)
        })?;
        buffer[done..].fill(0);
        Ok(())
    }

    /// Calls `read` until `length` bytes have been read or the image ends, and returns the number
    /// of bytes read. The arguments of `read` are the number of bytes read so far and the file
    /// offset to read from.
    pub(super) fn read_all(
        &self,
        offset: u64,
        length: usize,
        mut read: impl FnMut(usize, u64) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut done = 0;
        while done < length {
            let at = offset + done as u64;
            match read(done, at) {
                Ok(0) if at >= self.length => break,
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    pub(crate) fn write(&self, offset: u64, from: &[u8]) -> io::Result<()> {
        self.file.write_all_at(from, offset)
    }

    /// Makes all written data durable with `fdatasync`.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Fills a byte range with zeros. If `may_unmap` is set, tries to do so by punching a hole.
    pub(crate) fn write_zeroes(&self, offset: u64, length: u64, may_unmap: bool) -> io::Result<()> {
        let mode = if may_unmap {
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE
        } else {
            FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE
        };
        // Not every file system or block device supports `fallocate`, so fall back to writing
        // zeros. Any other error can be ignored here, because the write will report it too.
        if fallocate(&self.file, mode, offset, length).is_ok() {
            return Ok(());
        }
        write_zeros(offset, length, |at, zeros| self.write(at, zeros))
    }

    /// Punches a hole in the file. Does nothing if holes are unsupported, because writing zeros
    /// instead would use up space on the host.
    pub(crate) fn discard(&self, offset: u64, length: u64) -> io::Result<()> {
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match fallocate(&self.file, mode, offset, length) {
            // A block device also rejects ranges that are not aligned to its own blocks.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NODEV | Errno::INVAL) => Ok(()),
            other => Ok(other?),
        }
    }
}

/// Zeroes a byte range by calling `write` with one chunk of zeros at a time.
pub(crate) fn write_zeros(
    offset: u64,
    length: u64,
    write: impl Fn(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let zeros = vec![0; ZERO_CHUNK];
    let mut done = 0;
    while done < length {
        let chunk_length =
            usize::try_from(length - done).map_or(ZERO_CHUNK, |left| left.min(ZERO_CHUNK));
        write(offset + done, &zeros[..chunk_length])?;
        done += chunk_length as u64;
    }
    Ok(())
}

/// Number of zeros written at a time.
const ZERO_CHUNK: usize = 64 * 1024;
