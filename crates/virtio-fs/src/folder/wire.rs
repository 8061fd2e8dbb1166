//! The numbers and fields of FUSE: Linux `include/uapi/linux/fuse.h`.

use rustix::io::{Errno, Result};

pub(super) const MAJOR: u32 = 7;
/// The first FUSE minor version with virtio-fs.
pub(super) const MINOR: u32 = 31;

pub(super) const LOOKUP: u32 = 1;
pub(super) const FORGET: u32 = 2;
pub(super) const GETATTR: u32 = 3;
pub(super) const READLINK: u32 = 5;
pub(super) const READ: u32 = 15;
pub(super) const STATFS: u32 = 17;
pub(super) const GETXATTR: u32 = 22;
pub(super) const LISTXATTR: u32 = 23;
pub(super) const INIT: u32 = 26;
pub(super) const OPENDIR: u32 = 27;
pub(super) const READDIR: u32 = 28;
pub(super) const RELEASEDIR: u32 = 29;
pub(super) const DESTROY: u32 = 38;
pub(super) const IOCTL: u32 = 39;
pub(super) const BATCH_FORGET: u32 = 42;
/// SETATTR, SYMLINK, MKNOD, MKDIR, UNLINK, RMDIR, RENAME, LINK, WRITE, SETXATTR, REMOVEXATTR,
/// CREATE, FALLOCATE, RENAME2, `COPY_FILE_RANGE` and TMPFILE.
pub(super) const CHANGES: [u32; 16] = [4, 6, 8, 9, 10, 11, 12, 13, 16, 21, 24, 35, 43, 45, 47, 51];

pub(super) const ASYNC_READ: u32 = 1 << 0;
pub(super) const PARALLEL_DIROPS: u32 = 1 << 18;
pub(super) const CACHE_SYMLINKS: u32 = 1 << 23;

/// The arguments of a request that are not read yet.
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

    /// The last field, without the zero that ends it.
    pub(super) fn name(self) -> Result<&'a [u8]> {
        let end = self.0.iter().position(|&byte| byte == 0);
        Ok(&self.0[..end.ok_or(Errno::INVAL)?])
    }
}

/// Appends 64-bit fields and then 32-bit ones, the order in each structure. A value that is too
/// large for 32 bits becomes the largest.
pub(super) fn put(reply: &mut Vec<u8>, wide: &[u64], narrow: &[u64]) {
    reply.extend(wide.iter().flat_map(|field| field.to_le_bytes()));
    let narrow = narrow.iter().map(|&field| u32::try_from(field));
    reply.extend(narrow.flat_map(|field| field.unwrap_or(u32::MAX).to_le_bytes()));
}
