//! Typed access to the argument of an ioctl.

use std::cell::RefCell;
use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::slice;

use crate::{Caller, IoctlResult};

/// An integer, or the address of a structure in the caller's memory.
#[derive(Clone, Copy, Debug)]
pub struct Argument<'a> {
    pub(crate) caller: &'a dyn Caller,
    value: u64,
}

/// The size of a list's header, which starts with the number of entries.
const HEADER: usize = 8;
/// The size limit of the longest list, the GSI routing table.
const ENTRIES_MAX: usize = 4096;

// Each `T` is an integer or a KVM structure: valid for any bit pattern, with explicit padding.
impl<'a> Argument<'a> {
    /// Wraps the third argument of `ioctl`.
    pub fn new(caller: &'a dyn Caller, value: u64) -> Self {
        Self { caller, value }
    }

    pub(crate) fn number(self) -> u64 {
        self.value
    }

    fn address_at_offset(self, offset: usize) -> Result<u64, c_int> {
        self.value.checked_add(offset as u64).ok_or(libc::EFAULT)
    }

    fn read_at<T: Copy>(self, offset: usize) -> Result<T, c_int> {
        let mut value = MaybeUninit::<T>::zeroed();
        // SAFETY: the slice covers `value`, whose bytes are initialized.
        let bytes = unsafe { slice::from_raw_parts_mut(value.as_mut_ptr().cast(), size_of::<T>()) };
        self.caller.read(self.address_at_offset(offset)?, bytes)?;
        // SAFETY: any bit pattern is a valid `T`.
        Ok(unsafe { value.assume_init() })
    }

    pub(crate) fn read<T: Copy>(self) -> Result<T, c_int> {
        self.read_at(0)
    }

    /// Reads the argument of `KVM_SET_USER_MEMORY_REGION`.
    pub fn region(self) -> Result<kvm_bindings::kvm_userspace_memory_region, c_int> {
        self.read()
    }

    pub(crate) fn write<T: Copy>(self, value: T) -> IoctlResult {
        self.copy_to(0, &[value])
    }

    /// Reads the entries of a list.
    pub(crate) fn list<T: Copy>(self) -> Result<Vec<T>, c_int> {
        let count = self.read::<u32>()? as usize;
        if count > ENTRIES_MAX {
            return Err(libc::E2BIG);
        }
        (0..count)
            .map(|index| self.read_at(HEADER + index * size_of::<T>()))
            .collect()
    }

    /// Overwrites the first entries of a list, which must be long enough.
    pub(crate) fn write_entries<T: Copy>(self, entries: &[T]) -> IoctlResult {
        self.copy_to(HEADER, entries)
    }

    fn copy_to<T: Copy>(self, offset: usize, entries: &[T]) -> IoctlResult {
        // SAFETY: the slice covers `entries`, which have no implicit padding.
        let bytes = unsafe { slice::from_raw_parts(entries.as_ptr().cast(), size_of_val(entries)) };
        self.caller.write(self.address_at_offset(offset)?, bytes)?;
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

/// A self-contained argument. Its pointers refer to its own bytes, which start at
/// [`ADDRESS`](Self::ADDRESS), and its descriptor numbers are indices of its eventfds.
#[derive(Debug)]
pub struct CopiedArgument {
    bytes: RefCell<Vec<u8>>,
    eventfds: Vec<OwnedFd>,
}

impl CopiedArgument {
    /// The fictitious address at which the argument's bytes start.
    pub const ADDRESS: u64 = 0x1000;

    /// Takes the structure of a request, followed by the buffers that it points to.
    pub fn new(bytes: Vec<u8>, eventfds: Vec<OwnedFd>) -> Self {
        Self {
            bytes: bytes.into(),
            eventfds,
        }
    }

    /// Returns an ioctl argument that points to the first byte.
    pub fn argument(&self) -> Argument<'_> {
        Argument::new(self, Self::ADDRESS)
    }

    /// The bytes, including the request's output.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes.into_inner()
    }
}

fn slice_at_address(bytes: &mut [u8], address: u64, length: usize) -> Result<&mut [u8], c_int> {
    let offset = address.checked_sub(CopiedArgument::ADDRESS);
    offset
        .and_then(|offset| bytes.get_mut(offset as usize..)?.get_mut(..length))
        .ok_or(libc::EFAULT)
}

impl Caller for CopiedArgument {
    fn read(&self, address: u64, bytes: &mut [u8]) -> Result<(), c_int> {
        bytes.copy_from_slice(slice_at_address(
            &mut self.bytes.borrow_mut(),
            address,
            bytes.len(),
        )?);
        Ok(())
    }

    fn write(&self, address: u64, bytes: &[u8]) -> Result<(), c_int> {
        slice_at_address(&mut self.bytes.borrow_mut(), address, bytes.len())?
            .copy_from_slice(bytes);
        Ok(())
    }

    fn eventfd(&self, fd: c_int) -> Result<OwnedFd, c_int> {
        let event = self.eventfds.get(fd.cast_unsigned() as usize);
        event
            .ok_or(libc::EBADF)?
            .try_clone()
            .map_err(|_| libc::EMFILE)
    }
}
