//! The open files of a process, by descriptor.

use alloc::sync::Arc;
use alloc::vec::Vec;

use linux_raw_sys::general::O_CLOEXEC;
use syscalls::Errno;

use super::Result;
use super::open::Open;
use crate::shared::Shared;

/// Open files by descriptor.
#[derive(Default)]
pub(super) struct Descriptors(Shared<Vec<Option<Slot>>>);

#[derive(Clone)]
struct Slot {
    open: Arc<Open>,
    closes_on_exec: bool,
}

impl Descriptors {
    /// A copy for another process, which refers to the same open files.
    pub(super) fn copy(&self) -> Self {
        Self(Shared::new(self.0.with(|slots| slots.clone())))
    }

    /// Assigns the lowest free descriptor to an open file.
    pub(super) fn add(&self, open: Arc<Open>, flags: u32) -> Result {
        self.add_from(0, open, flags & O_CLOEXEC != 0)
    }

    /// Assigns the lowest free descriptor that is at least `lowest`.
    pub(super) fn add_from(&self, lowest: usize, open: Arc<Open>, closes_on_exec: bool) -> Result {
        if lowest >= FILES_MAX {
            return Err(Errno::EINVAL);
        }
        self.0.with(|slots| {
            let free = (lowest..slots.len()).find(|&number| slots[number].is_none());
            let number = free.unwrap_or_else(|| slots.len().max(lowest));
            if number >= FILES_MAX {
                return Err(Errno::EMFILE);
            }
            if slots.len() <= number {
                slots.resize_with(number + 1, || None);
            }
            slots[number] = Some(Slot {
                open,
                closes_on_exec,
            });
            Ok(number)
        })
    }

    /// The open file of a descriptor.
    pub(super) fn get(&self, number: usize) -> Result<Arc<Open>> {
        self.0.with(|slots| {
            let slot = slots.get(number as u32 as usize).and_then(Option::as_ref);
            Ok(Arc::clone(&slot.ok_or(Errno::EBADF)?.open))
        })
    }

    /// Removes a descriptor. Returns the open file, which is closed when no other refers to it.
    pub(super) fn take(&self, number: usize) -> Result<Arc<Open>> {
        let slot = self
            .0
            .with(|slots| slots.get_mut(number).and_then(Option::take));
        Ok(slot.ok_or(Errno::EBADF)?.open)
    }

    /// Sets whether a descriptor is closed when the process executes another program.
    pub(super) fn set_closes_on_exec(&self, number: usize, closes: bool) -> Result {
        self.0.with(|slots| {
            let slot = slots.get_mut(number).and_then(Option::as_mut);
            slot.ok_or(Errno::EBADF)?.closes_on_exec = closes;
            Ok(0)
        })
    }

    pub(super) fn closes_on_exec(&self, number: usize) -> Result<bool> {
        self.0.with(|slots| {
            let slot = slots.get(number).and_then(Option::as_ref);
            Ok(slot.ok_or(Errno::EBADF)?.closes_on_exec)
        })
    }

    /// A number above all descriptors.
    pub(super) fn end(&self) -> usize {
        self.0.with(|slots| slots.len())
    }

    /// Closes the files that a new program must not inherit.
    pub(super) fn close_on_exec(&self) {
        for number in 0..self.end() {
            if self.closes_on_exec(number) == Ok(true) {
                // The file is dropped outside of the lock, because that may wake threads.
                let _ = self.take(number);
            }
        }
    }

    /// Closes all files.
    pub(super) fn clear(&self) {
        let slots = self.0.with(core::mem::take);
        drop(slots);
    }
}

/// Maximum number of open files of a process.
pub(super) const FILES_MAX: usize = 16_384;
