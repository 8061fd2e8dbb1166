//! Manages free space on the host. The guest's disk is a sparse file, so even deleting an image
//! needs some free space. A reserve file sets space aside, and is deleted when the host's file
//! system is full.

use std::fs::{self, File};
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// Allocates the reserve beside `disk`. If space is low, releases the reserve instead, and returns
/// the bytes that the guest may still fill.
pub(super) fn reserve_or_limit(disk: &Path) -> Option<u64> {
    let mut reserve = disk.as_os_str().to_owned();
    reserve.push(".reserve");
    let reserved = fs::metadata(&reserve).map_or(0, |file| file.len());
    let free = free_bytes(disk)?.saturating_add(reserved);
    if free < 2 * RESERVE_BYTES {
        let _ = fs::remove_file(&reserve);
        // Give the guest a quarter of the free space, and leave the remainder for the journal and
        // for later attempts.
        return Some(free / 4);
    }
    if reserved < RESERVE_BYTES
        && let Ok(file) = File::create(&reserve)
    {
        // Ignore errors. Not every file system supports `fallocate`, and the daemon works without a
        // reserve.
        let _ = fallocate(file, FallocateFlags::empty(), 0, RESERVE_BYTES);
    }
    None
}

/// Whether the host file system that holds `disk` is full or nearly full.
pub(super) fn is_low(disk: &Path) -> bool {
    free_bytes(disk).is_some_and(|free| free < RESERVE_BYTES)
}

fn free_bytes(file: &Path) -> Option<u64> {
    let status = statvfs(std::path::absolute(file).ok()?.parent()?).ok()?;
    // File systems without a limit report no blocks.
    (status.f_blocks > 0).then(|| status.f_bavail.saturating_mul(status.f_frsize))
}

const RESERVE_BYTES: u64 = 64 << 20;
