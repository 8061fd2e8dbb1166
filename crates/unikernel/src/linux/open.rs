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
pub(super) trait Object: Any + Send + Sync {
    fn read(&self, _: &mut [u8]) -> Result {
        Err(Errno::EINVAL)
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

    /// The operations that are possible now, as bits of `poll`.
    fn ready(&self) -> u32 {
        POLLIN | POLLOUT
    }

    /// Wakes `waker` when any of `events` may be possible.
    fn watch(&self, _events: u32, _: &Waker) {}

    /// The number of bytes that can be read without waiting.
    fn unread(&self) -> Result {
        Err(Errno::ENOTTY)
    }

    /// The file type that `stat` reports if the object is not a file.
    fn file_type(&self) -> u32 {
        S_IFIFO
    }

    /// The file or directory, and its path.
    fn node(&self) -> Option<(&Arc<Node>, &[u8])> {
        None
    }

    /// Writes the next entries of a directory.
    fn list(&self, _: &mut [u8]) -> Result {
        Err(Errno::ENOTDIR)
    }

    /// Makes writes append to the end, or continue where the last one ended.
    fn set_appends(&self, _: bool) {}

    /// Returns when all written data is durable. Data in memory never is.
    fn sync(&self) -> Result {
        Ok(0)
    }
}

/// An open file. Several descriptors may refer to it.
pub(super) struct Open {
    pub(super) object: Box<dyn Object>,
    pub(super) flags: AtomicU32,
    /// The file may have locks, which are released with it.
    pub(super) has_locks: AtomicBool,
}

impl Drop for Open {
    fn drop(&mut self) {
        if *self.has_locks.get_mut() {
            locks::forget_open(core::ptr::from_ref(self).addr());
        }
    }
}

impl Open {
    pub(super) fn new(object: impl Object + 'static, flags: u32) -> Arc<Self> {
        Arc::new(Self {
            object: Box::new(object),
            flags: AtomicU32::new(flags & !(O_CLOEXEC | ONCE)),
            has_locks: AtomicBool::new(false),
        })
    }

    /// The object, if it has this type.
    pub(super) fn downcast<T: Object>(&self) -> Option<&T> {
        let object: &dyn Any = &*self.object;
        object.downcast_ref()
    }

    /// Whether the file is open for writing, or for reading.
    pub(super) fn may_write(&self) -> bool {
        self.may(O_RDONLY).is_ok()
    }

    pub(super) fn may_read(&self) -> bool {
        self.may(O_WRONLY).is_ok()
    }

    pub(super) fn waits(&self) -> bool {
        self.flags.load(Ordering::Relaxed) & O_NONBLOCK == 0
    }

    /// Checks that the access mode is not `other`.
    pub(super) fn may(&self, other: u32) -> Result<()> {
        match self.flags.load(Ordering::Relaxed) & O_ACCMODE {
            mode if mode == other => Err(Errno::EBADF),
            _ => Ok(()),
        }
    }
}

/// Flags that only apply while a file is opened.
const ONCE: u32 = O_CREAT | O_EXCL | O_NOCTTY | O_TRUNC;
