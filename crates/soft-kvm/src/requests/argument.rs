//! What an ioctl's last argument is or points to.

use std::ffi::{c_int, c_void};
use std::ptr;

use crate::IoctlResult;

/// A number, or the address of a structure of the VMM's. KVM's plain structures are valid with any
/// bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Argument(*mut c_void);

/// Lists begin with how many entries there are, and have the entries after this many bytes.
const HEADER: usize = 8;
/// More than any list has: the routes of interrupts are the longest.
const ENTRIES_MAX: usize = 4096;

impl Argument {
    /// # Safety
    ///
    /// It must be what KVM's documentation asks for with the request that it is used for.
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
        // SAFETY: `new`'s promise.
        Ok(unsafe { from.read_unaligned() })
    }

    pub(crate) fn write<T: Copy>(self, value: T) -> IoctlResult {
        let to = self.at::<T>(0)?;
        // SAFETY: as above.
        unsafe { to.write_unaligned(value) };
        Ok(0)
    }

    /// The entries of a list.
    pub(crate) fn list<T: Copy>(self) -> Result<Vec<T>, c_int> {
        let count = self.read::<u32>()? as usize;
        if count > ENTRIES_MAX {
            return Err(libc::E2BIG);
        }
        let from = self.at::<T>(HEADER)?;
        // SAFETY: as above: so many entries follow.
        let entry = |index| unsafe { from.wrapping_add(index).read_unaligned() };
        Ok((0..count).map(entry).collect())
    }

    /// Writes entries over those of a list that has as many or more.
    pub(crate) fn write_entries<T: Copy>(self, entries: &[T]) -> IoctlResult {
        self.copy_to(HEADER, entries)
    }

    fn copy_to<T: Copy>(self, offset: usize, entries: &[T]) -> IoctlResult {
        let to = self.at::<u8>(offset)?;
        // SAFETY: as above.
        unsafe { ptr::copy_nonoverlapping(entries.as_ptr().cast(), to, size_of_val(entries)) };
        Ok(0)
    }

    /// Fills a list that has room for as many entries as it says, and begins them after `header`
    /// bytes.
    pub(crate) fn fill<T: Copy>(self, header: usize, entries: &[T]) -> IoctlResult {
        let capacity = self.read::<u32>()? as usize;
        self.write(entries.len() as u32)?;
        if capacity < entries.len() {
            return Err(libc::E2BIG);
        }
        self.copy_to(header, entries)
    }
}
