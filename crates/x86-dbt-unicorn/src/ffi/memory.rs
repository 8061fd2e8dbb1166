//! Guest memory.

use std::ffi::c_void;

use x86_dbt::emulator::{AccessKind, Protection};

use super::{Handle, Out, allocate, array, enter, output};
use crate::engine::{Backing, Device, MmioRead, MmioWrite, permission};
use crate::status::{Result, Status, require};

/// A mapped range: `uc_mem_region` in C.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct MemoryRegion {
    /// The first address.
    pub first: u64,
    /// The last address.
    pub last: u64,
    /// The sum of 1 for reading, 2 for writing and 4 for executing.
    pub protection: u32,
}

fn protection(bits: u32) -> Result<Protection> {
    u8::try_from(bits)
        .ok()
        .and_then(Protection::from_bits)
        .ok_or(Status::Argument)
}

fn access_kind(bits: u32) -> Result<AccessKind> {
    let wanted = protection(bits)?;
    let mut kinds = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch].into_iter();
    kinds
        .find(|&kind| permission(kind) == wanted)
        .ok_or(Status::Argument)
}

/// Maps zero-filled pages.
#[unsafe(no_mangle)]
pub extern "C" fn uc_mem_map(uc: Handle, address: u64, size: u64, rights: u32) -> Status {
    enter(uc, |it| {
        it.map(address, size, protection(rights)?, Backing::Zeros)
    })
}

/// Maps the caller's memory, which must stay valid while it is mapped or part of a context.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn uc_mem_map_ptr(
    uc: Handle,
    address: u64,
    size: u64,
    rights: u32,
    memory: *mut u8,
) -> Status {
    enter(uc, |it| {
        require(!memory.is_null(), Status::Argument)?;
        it.map(address, size, protection(rights)?, Backing::Host(memory))
    })
}

/// Maps a device. It is readable or writable if it has that callback.
#[unsafe(no_mangle)]
pub extern "C" fn uc_mmio_map(
    uc: Handle,
    address: u64,
    size: u64,
    read: Option<MmioRead>,
    read_data: *mut c_void,
    write: Option<MmioWrite>,
    write_data: *mut c_void,
) -> Status {
    let mut protection = Protection::empty();
    protection.set(Protection::READ, read.is_some());
    protection.set(Protection::WRITE, write.is_some());
    let device = Device {
        read: read.zip(Some(read_data)),
        write: write.zip(Some(write_data)),
    };
    enter(uc, |it| {
        it.map(address, size, protection, Backing::Device(device))
    })
}

/// Unmaps pages, which must all be mapped.
#[unsafe(no_mangle)]
pub extern "C" fn uc_mem_unmap(uc: Handle, address: u64, size: u64) -> Status {
    enter(uc, |it| it.unmap(address, size))
}

/// Changes the protection of pages, which must all be mapped.
#[unsafe(no_mangle)]
pub extern "C" fn uc_mem_protect(uc: Handle, address: u64, size: u64, rights: u32) -> Status {
    enter(uc, |it| it.protect(address, size, protection(rights)?))
}

/// Lists the regions in ascending order. Release the list with [`uc_free`].
#[unsafe(no_mangle)]
pub extern "C" fn uc_mem_regions(
    uc: Handle,
    list: Out<'_, *mut MemoryRegion>,
    count: Out<'_, u32>,
) -> Status {
    enter(uc, |it| {
        let regions = it.engine.regions.borrow();
        let regions = regions.iter().map(|(&first, region)| MemoryRegion {
            first,
            last: region.last,
            protection: region.protection.bits().into(),
        });
        output(count, || Ok(regions.len() as u32))?;
        output(list, || allocate(regions.collect()))
    })
}

/// Releases a list from [`uc_mem_regions`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn uc_free(memory: *mut c_void) -> Status {
    // SAFETY: the pointer is null, or from `allocate`.
    unsafe { libc::free(memory) };
    Status::Ok
}

/// Reads physical memory, regardless of its protection.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn uc_mem_read(
    uc: Handle,
    address: u64,
    bytes: *mut u8,
    size: usize,
) -> Status {
    enter(uc, |it| {
        // SAFETY: the caller's buffer has `size` bytes.
        it.read(address, unsafe { array(bytes, size)?.as_mut() })
    })
}

/// Writes physical memory, regardless of its protection. Changed code takes effect at once.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn uc_mem_write(
    uc: Handle,
    address: u64,
    bytes: *const u8,
    size: usize,
) -> Status {
    enter(uc, |it| {
        // SAFETY: the caller's buffer has `size` bytes.
        it.write(address, unsafe { array(bytes, size)?.as_ref() })
    })
}

/// Returns the physical address of a linear one, for the access that `right` names.
#[unsafe(no_mangle)]
pub extern "C" fn uc_vmem_translate(
    uc: Handle,
    address: u64,
    right: u32,
    physical: Out<'_, u64>,
) -> Status {
    enter(uc, |it| {
        let kind = access_kind(right)?;
        let error = Status::of_access(kind, true);
        output(physical, || it.translate(address, kind).ok_or(error))
    })
}

/// Reads at a linear address, which is translated as by [`uc_vmem_translate`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn uc_vmem_read(
    uc: Handle,
    address: u64,
    right: u32,
    bytes: *mut u8,
    size: usize,
) -> Status {
    enter(uc, |it| {
        // SAFETY: the caller's buffer has `size` bytes.
        let bytes = unsafe { array(bytes, size)?.as_mut() };
        let pages = it.translate_range(address, size, access_kind(right)?);
        let mut pages = pages.ok_or(Status::ReadProtected)?.into_iter();
        pages.try_for_each(|(physical, part)| it.read(physical, &mut bytes[part]))
    })
}

/// Writes at a linear address, which is translated as by [`uc_vmem_translate`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn uc_vmem_write(
    uc: Handle,
    address: u64,
    right: u32,
    bytes: *const u8,
    size: usize,
) -> Status {
    enter(uc, |it| {
        // SAFETY: the caller's buffer has `size` bytes.
        let bytes = unsafe { array(bytes, size)?.as_ref() };
        let pages = it.translate_range(address, size, access_kind(right)?);
        let mut pages = pages.ok_or(Status::WriteProtected)?.into_iter();
        pages.try_for_each(|(physical, part)| it.write(physical, &bytes[part]))
    })
}
