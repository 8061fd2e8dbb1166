//! The open files of a process, by descriptor.

use alloc::sync::Arc;
use alloc::vec::Vec;

use linux_raw_sys::general::O_CLOEXEC;
use syscalls::Errno;

use super::Result;
use super::open::OpenFile;
use crate::shared::Shared;

/// Open files by descriptor.
#[derive(Default)]
pub(super) struct FdTable(Shared<Vec<Option<Slot>>>);

#[derive(Clone)]
struct Slot {
    open: Arc<OpenFile>,
    closes_on_exec: bool,
}

impl FdTable {
    /// Returns a copy for a child process. Both tables refer to the same open files.
    pub(super) fn clone_for_fork(&self) -> Self {
        Self(Shared::new(self.0.with(|slots| slots.clone())))
    }

    /// Assigns the lowest free descriptor to an open file.
    pub(super) fn add(&self, open: Arc<OpenFile>, flags: u32) -> Result {
        self.add_from(0, open, flags & O_CLOEXEC != 0)
    }

    /// Assigns the lowest free descriptor that is at least `lowest`.
    pub(super) fn add_from(
        &self,
        lowest: usize,
        open: Arc<OpenFile>,
        closes_on_exec: bool,
    ) -> Result {
        if lowest >= FILES_MAX {
            return Err(Errno::EINVAL);
        }
        self.0.with(|slots| {
            let free = (lowest..slots.len()).find(|&fd| slots[fd].is_none());
            let fd = free.unwrap_or_else(|| slots.len().max(lowest));
            if fd >= FILES_MAX {
                return Err(Errno::EMFILE);
            }
            if slots.len() <= fd {
                slots.resize_with(fd + 1, || None);
            }
            slots[fd] = Some(Slot {
                open,
                closes_on_exec,
            });
            Ok(fd)
        })
    }

    /// Returns the open file that `fd` refers to.
    pub(super) fn get(&self, fd: usize) -> Result<Arc<OpenFile>> {
        self.0.with(|slots| {
            let slot = slots.get(fd as u32 as usize).and_then(Option::as_ref);
            Ok(Arc::clone(&slot.ok_or(Errno::EBADF)?.open))
        })
    }

    /// Removes a descriptor and returns its open file. The file is closed when its last reference
    /// is dropped.
    pub(super) fn take(&self, fd: usize) -> Result<Arc<OpenFile>> {
        let slot = self
            .0
            .with(|slots| slots.get_mut(fd).and_then(Option::take));
        Ok(slot.ok_or(Errno::EBADF)?.open)
    }

    /// Sets whether a descriptor is closed when the process executes another program.
    pub(super) fn set_closes_on_exec(&self, fd: usize, closes: bool) -> Result {
        self.0.with(|slots| {
            let slot = slots.get_mut(fd).and_then(Option::as_mut);
            slot.ok_or(Errno::EBADF)?.closes_on_exec = closes;
            Ok(0)
        })
    }

    pub(super) fn closes_on_exec(&self, fd: usize) -> Result<bool> {
        self.0.with(|slots| {
            let slot = slots.get(fd).and_then(Option::as_ref);
            Ok(slot.ok_or(Errno::EBADF)?.closes_on_exec)
        })
    }

    /// Returns the size of the table. Every open descriptor is less than this value.
    pub(super) fn table_size(&self) -> usize {
        self.0.with(|slots| slots.len())
    }

    /// Closes all files.
    pub(super) fn close_all(&self) {
        let slots = self.0.with(core::mem::take);
        drop(slots);
    }
}

/// Maximum number of open files of a process.
pub(super) const FILES_MAX: usize = 16_384;
