//! Reads and writes program memory through the pointers in system call arguments. Invalid addresses
//! are rejected, as on Linux.
#![expect(unsafe_code, reason = "addresses come from the program")]

use core::ffi::CStr;
use core::ptr::{with_exposed_provenance, with_exposed_provenance_mut};

use super::Result;
use super::process::Process;

/// Types for which any bytes are a valid value.
///
/// # Safety
///
/// Any bytes must be a valid value of the type.
pub(super) unsafe trait Plain {}

macro_rules! plain {
    ($($of:ty),* $(,)?) => { $(
        // SAFETY: the macro is used only for integers and for structures of integers.
        unsafe impl Plain for $of {}
    )* };
}

plain!(
    u8,
    u16,
    u32,
    u64,
    i32,
    i64,
    usize,
    linux_raw_sys::general::stat,
    linux_raw_sys::general::statfs,
    linux_raw_sys::general::statx,
    linux_raw_sys::general::epoll_event,
    linux_raw_sys::general::pollfd,
    linux_raw_sys::general::rusage,
    linux_raw_sys::system::sysinfo,
    linux_raw_sys::system::new_utsname,
);

// SAFETY: any bytes are valid for each element, and therefore for the array.
unsafe impl<T: Plain, const N: usize> Plain for [T; N] {}

/// Accessors for program memory. They may be called only on the current process, because its
/// address space is the active one.
impl Process {
    fn check(&self, address: usize, length: usize, is_write: bool) -> Result<()> {
        self.with_address_space(|space| space.check(address, length, is_write))
    }

    /// Borrows a range of the program's memory for reading.
    pub(super) fn bytes<'a>(&self, address: usize, length: usize) -> Result<&'a [u8]> {
        if length == 0 {
            return Ok(&[]);
        }
        self.check(address, length, false)?;
        // SAFETY: the bytes belong to the program, which is waiting for this system call to return.
        Ok(unsafe { core::slice::from_raw_parts(with_exposed_provenance(address), length) })
    }

    /// Borrows a range of the program's memory for writing.
    pub(super) fn bytes_mut<'a>(&self, address: usize, length: usize) -> Result<&'a mut [u8]> {
        if length == 0 {
            return Ok(&mut []);
        }
        self.check(address, length, true)?;
        // SAFETY: the bytes belong to the program, which is waiting for this system call to return.
        Ok(
            unsafe {
                core::slice::from_raw_parts_mut(with_exposed_provenance_mut(address), length)
            },
        )
    }

    /// Reads a value.
    pub(super) fn read<T: Plain>(&self, address: usize) -> Result<T> {
        self.check(address, size_of::<T>(), false)?;
        // SAFETY: the memory belongs to the program, and any bytes are valid.
        Ok(unsafe { with_exposed_provenance::<T>(address).read_unaligned() })
    }

    /// Writes a value.
    pub(super) fn write<T: Plain>(&self, address: usize, value: T) -> Result<()> {
        self.check(address, size_of::<T>(), true)?;
        // SAFETY: the memory belongs to the program.
        unsafe { with_exposed_provenance_mut::<T>(address).write_unaligned(value) };
        Ok(())
    }

    /// Writes a value, unless the address is null.
    pub(super) fn write_unless_null<T: Plain>(&self, address: usize, value: T) -> Result<()> {
        match address {
            0 => Ok(()),
            _ => self.write(address, value),
        }
    }

    /// Reads a NUL-terminated string, without the terminator.
    pub(super) fn read_c_string<'a>(&self, address: usize) -> Result<&'a [u8]> {
        self.check(address, 1, false)?;
        // SAFETY: the string begins in the program's memory. An unterminated string causes a fault,
        // like any invalid pointer.
        let text = unsafe { CStr::from_ptr(with_exposed_provenance(address)) };
        Ok(text.to_bytes())
    }
}
