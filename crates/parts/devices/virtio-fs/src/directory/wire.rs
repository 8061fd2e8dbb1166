//! The numbers and fields of FUSE: Linux `include/uapi/linux/fuse.h`.

use rustix::io::{Errno, Result};

pub(super) const MAJOR: u32 = 7;
/// The first FUSE minor version with virtio-fs.
pub(super) const MINOR: u32 = 31;

pub(super) const LOOKUP: u32 = 1;
pub(super) const FORGET: u32 = 2;
pub(super) const GETATTR: u32 = 3;
pub(super) const SETATTR: u32 = 4;
pub(super) const READLINK: u32 = 5;
pub(super) const SYMLINK: u32 = 6;
pub(super) const MKNOD: u32 = 8;
pub(super) const MKDIR: u32 = 9;
pub(super) const UNLINK: u32 = 10;
pub(super) const RMDIR: u32 = 11;
pub(super) const RENAME: u32 = 12;
pub(super) const LINK: u32 = 13;
pub(super) const OPEN: u32 = 14;
pub(super) const READ: u32 = 15;
pub(super) const WRITE: u32 = 16;
pub(super) const STATFS: u32 = 17;
pub(super) const RELEASE: u32 = 18;
pub(super) const FSYNC: u32 = 20;
pub(super) const SETXATTR: u32 = 21;
pub(super) const GETXATTR: u32 = 22;
pub(super) const LISTXATTR: u32 = 23;
pub(super) const REMOVEXATTR: u32 = 24;
pub(super) const FLUSH: u32 = 25;
pub(super) const INIT: u32 = 26;
pub(super) const OPENDIR: u32 = 27;
pub(super) const READDIR: u32 = 28;
pub(super) const RELEASEDIR: u32 = 29;
pub(super) const FSYNCDIR: u32 = 30;
pub(super) const GETLK: u32 = 31;
pub(super) const SETLK: u32 = 32;
pub(super) const SETLKW: u32 = 33;
pub(super) const CREATE: u32 = 35;
pub(super) const DESTROY: u32 = 38;
pub(super) const IOCTL: u32 = 39;
pub(super) const POLL: u32 = 40;
pub(super) const BATCH_FORGET: u32 = 42;
pub(super) const FALLOCATE: u32 = 43;
pub(super) const READDIRPLUS: u32 = 44;
pub(super) const RENAME2: u32 = 45;
pub(super) const LSEEK: u32 = 46;
pub(super) const COPY_FILE_RANGE: u32 = 47;
pub(super) const SYNCFS: u32 = 50;
pub(super) const TMPFILE: u32 = 51;

// Flags of INIT.
pub(super) const ASYNC_READ: u32 = 1 << 0;
pub(super) const POSIX_LOCKS: u32 = 1 << 1;
pub(super) const ATOMIC_O_TRUNC: u32 = 1 << 3;
pub(super) const EXPORT_SUPPORT: u32 = 1 << 4;
pub(super) const BIG_WRITES: u32 = 1 << 5;
pub(super) const DONT_MASK: u32 = 1 << 6;
pub(super) const FLOCK_LOCKS: u32 = 1 << 10;
pub(super) const AUTO_INVAL_DATA: u32 = 1 << 12;
pub(super) const PARALLEL_DIROPS: u32 = 1 << 18;
pub(super) const POSIX_ACL: u32 = 1 << 20;
pub(super) const MAX_PAGES: u32 = 1 << 22;
pub(super) const CACHE_SYMLINKS: u32 = 1 << 23;
pub(super) const SUBMOUNTS: u32 = 1 << 27;
pub(super) const HANDLE_KILLPRIV_V2: u32 = 1 << 28;
pub(super) const INIT_EXT: u32 = 1 << 30;
/// An INIT flag in the second flags word, `flags2`.
pub(super) const DIRECT_IO_ALLOW_MMAP: u32 = 1 << 4;
/// The minimum FUSE minor version for streaming files with direct I/O. It is the version of Linux
/// 6.12, the oldest kernel with which streaming is tested.
pub(super) const STREAMS_MINOR: u32 = 41;

/// The size of `struct fuse_entry_out`.
pub(super) const ENTRY_SIZE: usize = 128;
/// The size of `struct fuse_attr`.
pub(super) const ATTRIBUTES_SIZE: usize = 88;
/// The longest read or write.
pub(super) const TRANSFER_MAX: u32 = 1 << 20;

/// A cursor over the unread arguments of a request.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk().ok_or(Errno::INVAL)?;
        self.0 = rest;
        Ok(*field)
    }

    pub(super) fn u32(&mut self) -> Result<u32> {
        self.take().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64> {
        self.take().map(u64::from_le_bytes)
    }

    /// A string, without its terminating zero.
    pub(super) fn string(&mut self) -> Result<&'a [u8]> {
        let end = self.0.iter().position(|&byte| byte == 0);
        let (string, rest) = self.0.split_at(end.ok_or(Errno::INVAL)?);
        self.0 = &rest[1..];
        Ok(string)
    }

    /// Reads a file name. Rejects names that could escape the directory, such as `..` or a name
    /// with a slash.
    pub(super) fn name(&mut self) -> Result<&'a [u8]> {
        host_directory::host::checked(self.string()?)
    }

    /// The handle, offset and length of a read or write.
    pub(super) fn io_range(&mut self) -> Result<(u64, u64, usize)> {
        match (self.u64()?, self.u64()?, self.u32()?) {
            (handle, offset, length @ ..=TRANSFER_MAX) => Ok((handle, offset, length as usize)),
            _ => Err(Errno::INVAL),
        }
    }

    pub(super) fn bytes(&mut self, length: usize) -> Result<&'a [u8]> {
        self.0.split_off(..length).ok_or(Errno::INVAL)
    }
}

/// Appends 64-bit fields and then 32-bit ones, which is the order in every FUSE structure. Values
/// that do not fit in 32 bits saturate.
pub(super) fn append_u64s_then_u32s(reply: &mut Vec<u8>, wide: &[u64], narrow: &[u64]) {
    for field in wide {
        reply.extend_from_slice(&field.to_le_bytes());
    }
    for &field in narrow {
        reply.extend_from_slice(&u32::try_from(field).unwrap_or(u32::MAX).to_le_bytes());
    }
}
