//! Typed access to the argument of an ioctl.

use std::ffi::{c_int, c_void};
use std::ptr;

use crate::IoctlResult;

/// An integer, or a pointer to a structure in the VMM's memory. KVM's structures are valid for any
/// bit pattern.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Argument(*mut c_void);

/// The size of a list's header, which starts with the number of entries.
const HEADER: usize = 8;
/// The size limit of the longest list, the GSI routing table.
const ENTRIES_MAX: usize = 4096;

impl Argument {
    /// # Safety
    ///
    /// `argument` must be valid for its ioctl, as KVM's API documentation specifies.
    pub(crate) unsafe fn new(argument: *mut c_void) -> Self {
        Self(argument)
    }

    pub(crate) fn number(self) -> u64 {
        self.0 as u64
    }

    fn at<T>(self, offset: usize) -> Result<*mut T, c_int> {
        let is_missing = self.0.is_null();
        let pointer = self.0.cast::<u8>().wrapping_add(offset).cast();
        if is_missing {
            Err(libc::EFAULT)
        } else {
            Ok(pointer)
        }
    }

    pub(crate) fn read<T: Copy>(self) -> Result<T, c_int> {
        let from = self.at::<T>(0)?;
        // SAFETY: the caller of `new` guarantees that the pointer is valid.
        Ok(unsafe { from.read_unaligned() })
    }

    pub(crate) fn write<T: Copy>(self, value: T) -> IoctlResult {
        let to = self.at::<T>(0)?;
        // SAFETY: the caller of `new` guarantees that the pointer is valid.
        unsafe { to.write_unaligned(value) };
        Ok(0)
    }

    /// Reads the entries of a list.
    pub(crate) fn list<T: Copy>(self) -> Result<Vec<T>, c_int> {
        let count = self.read::<u32>()? as usize;
        if count > ENTRIES_MAX {
            return Err(libc::E2BIG);
        }
        let from = self.at::<T>(HEADER)?;
        // SAFETY: the caller of `new` guarantees that `count` entries follow the header.
        let entry = |index| unsafe { from.wrapping_add(index).read_unaligned() };
        Ok((0..count).map(entry).collect())
    }

    /// Overwrites the first entries of a list, which must be long enough.
    pub(crate) fn write_entries<T: Copy>(self, entries: &[T]) -> IoctlResult {
        self.copy_to(HEADER, entries)
    }

    fn copy_to<T: Copy>(self, offset: usize, entries: &[T]) -> IoctlResult {
        let to = self.at::<u8>(offset)?;
        // SAFETY: the pointer is valid (see `new`), and callers stay within the list's capacity.
        unsafe { ptr::copy_nonoverlapping(entries.as_ptr().cast(), to, size_of_val(entries)) };
        Ok(0)
    }

    /// Fills a list whose count field holds its capacity; `E2BIG` if that is too small. The entries
    /// start at offset `header`.
    pub(crate) fn fill<T: Copy>(self, header: usize, entries: &[T]) -> IoctlResult {
        let capacity = self.read::<u32>()? as usize;
        self.write(entries.len() as u32)?;
        if capacity < entries.len() {
            return Err(libc::E2BIG);
        }
        self.copy_to(header, entries)
    }
}
