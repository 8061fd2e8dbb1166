//! Open files.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::any::Any;
use core::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use core::task::Waker;

use linux_raw_sys::general::{
    O_ACCMODE, O_CLOEXEC, O_CREAT, O_EXCL, O_NOCTTY, O_NONBLOCK, O_RDONLY, O_TRUNC, O_WRONLY,
    POLLIN, POLLOUT, S_IFIFO,
};
use syscalls::Errno;

use super::tree::Node;
use super::{Result, locks};

/// Operations on an open file. They never wait: if an operation is not possible yet, the result is
/// `EAGAIN`.
pub(super) trait FileOps: Any + Send + Sync {
    fn read(&self, _: &mut [u8]) -> Result {
        Err(Errno::EINVAL)
    }

    /// Copies received bytes without consuming them, skipping the first `offset`.
    fn peek(&self, _offset: usize, _: &mut [u8]) -> Result {
        Err(Errno::ENOTSOCK)
    }

    fn write(&self, _: &[u8]) -> Result {
        Err(Errno::EINVAL)
    }

    fn read_at(&self, _: usize, _: &mut [u8]) -> Result {
        Err(Errno::ESPIPE)
    }

    fn write_at(&self, _: usize, _: &[u8]) -> Result {
        Err(Errno::ESPIPE)
    }

    fn seek(&self, _: i64, _: u32) -> Result {
        Err(Errno::ESPIPE)
    }

    /// Returns the `poll` events that are ready now.
    fn ready_events(&self) -> u32 {
        POLLIN | POLLOUT
    }

    /// Registers `waker` to be woken when any of the `poll` events in `events` may have become
    /// ready.
    fn register_waker(&self, _events: u32, _: &Waker) {}

    /// Returns the number of bytes that can be read without waiting.
    fn readable_bytes(&self) -> Result {
        Err(Errno::ENOTTY)
    }

    /// Returns the file type that `stat` reports for an object without a node, such as a pipe.
    fn file_type(&self) -> u32 {
        S_IFIFO
    }

    /// Returns the underlying file system node and its path, if there is a node.
    fn node(&self) -> Option<(&Arc<Node>, &[u8])> {
        None
    }

    /// Fills the buffer with the directory's next entries.
    fn read_dir(&self, _: &mut [u8]) -> Result {
        Err(Errno::ENOTDIR)
    }

    /// Sets or clears `O_APPEND`.
    fn set_append_mode(&self, _: bool) {}

    /// Implements `fsync`. The default does nothing, which suits in-memory files.
    fn sync(&self) -> Result {
        Ok(0)
    }
}

/// An open file. Several descriptors may refer to it.
pub(super) struct OpenFile {
    pub(super) object: Box<dyn FileOps>,
    pub(super) flags: AtomicU32,
    /// Whether this open file may own locks, which must be released when it is dropped.
    pub(super) has_locks: AtomicBool,
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if *self.has_locks.get_mut() {
            locks::release_for_open_file(core::ptr::from_ref(self).addr());
        }
    }
}

impl OpenFile {
    pub(super) fn new(object: impl FileOps + 'static, flags: u32) -> Arc<Self> {
        Arc::new(Self {
            object: Box::new(object),
            flags: AtomicU32::new(flags & !(O_CLOEXEC | CREATION_FLAGS)),
            has_locks: AtomicBool::new(false),
        })
    }

    /// Returns the underlying object if its type is `T`.
    pub(super) fn downcast<T: FileOps>(&self) -> Option<&T> {
        let object: &dyn Any = &*self.object;
        object.downcast_ref()
    }

    /// Returns whether the file is open for writing.
    pub(super) fn may_write(&self) -> bool {
        self.reject_access_mode(O_RDONLY).is_ok()
    }

    pub(super) fn may_read(&self) -> bool {
        self.reject_access_mode(O_WRONLY).is_ok()
    }

    pub(super) fn is_blocking(&self) -> bool {
        self.flags.load(Ordering::Relaxed) & O_NONBLOCK == 0
    }

    /// Fails with `EBADF` if the file was opened with the access mode `forbidden`.
    pub(super) fn reject_access_mode(&self, forbidden: u32) -> Result<()> {
        match self.flags.load(Ordering::Relaxed) & O_ACCMODE {
            mode if mode == forbidden => Err(Errno::EBADF),
            _ => Ok(()),
        }
    }
}

/// File creation flags, which `F_GETFL` does not report.
const CREATION_FLAGS: u32 = O_CREAT | O_EXCL | O_NOCTTY | O_TRUNC;
