//! Shared memory between two processes.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use vm_memory::{FileOffset, GuestAddress, GuestMemoryMmap};

use super::ConnectionError;
use crate::Region;

/// The memory with the rings and buffers.
pub type Memory = GuestMemoryMmap<()>;

/// Maps the memory that a front end shares.
///
/// # Errors
///
/// Fails if a file is shorter than its region, because accessing the missing part would raise
/// SIGBUS.
pub fn map(mut regions: Vec<(Region, OwnedFd)>) -> Result<Arc<Memory>, ConnectionError> {
    regions.sort_by_key(|(region, _)| region.guest_address);
    let ranges = regions.into_iter().map(|(region, file)| {
        let file = File::from(file);
        let metadata = file.metadata()?;
        let end = region.file_offset.checked_add(region.size);
        // Check the length of regular files only, because devices such as persistent memory report
        // none.
        let is_short = metadata.is_file() && end.is_none_or(|end| metadata.len() < end);
        let size = usize::try_from(region.size).ok().filter(|_| !is_short);
        let size = size.ok_or(ConnectionError::ShortFile {
            address: region.guest_address,
        })?;
        let file = FileOffset::new(file, region.file_offset);
        Ok((GuestAddress(region.guest_address), size, Some(file)))
    });
    let ranges = ranges.collect::<Result<Vec<_>, ConnectionError>>()?;
    Ok(Arc::new(Memory::from_ranges_with_files(ranges)?))
}

/// Creates memory to share, and the file that contains it.
///
/// # Errors
///
/// If there is not enough memory.
pub fn shared(size: u64) -> Result<(Arc<Memory>, File), ConnectionError> {
    let file = memfd_create("vhost-user", MemfdFlags::CLOEXEC).map_err(io::Error::from)?;
    ftruncate(&file, size).map_err(io::Error::from)?;
    let region = Region {
        guest_address: 0,
        size,
        user_address: 0,
        file_offset: 0,
    };
    let memory = map(vec![(region, file.try_clone()?)])?;
    Ok((memory, File::from(file)))
}
