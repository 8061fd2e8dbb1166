//! Measures a guest's resident memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use crate::memory::Ram;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion, GuestRegionMmap};

use super::PAGE;

/// The host memory that backs a guest's RAM, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResidentMemory {
    /// Memory private to this VM.
    pub own: u64,
    /// Pages of a file that this VM has only read. All VMs that map the file share them.
    pub shared: u64,
}

impl ResidentMemory {
    /// Measures the resident pages of `ram`.
    ///
    /// # Errors
    ///
    /// If `/proc/self/pagemap` or the backing file's metadata cannot be read.
    pub fn of(ram: &Ram) -> io::Result<Self> {
        let mut all = Self::default();
        for region in ram.iter() {
            match region.file_offset() {
                // Count the whole file, including pages that only another process has touched.
                Some(file) if region.flags() & libc::MAP_SHARED != 0 => {
                    all.own += file.file().metadata()?.blocks() * 512;
                }
                _ => add_mapped(region, &mut all)?,
            }
        }
        Ok(all)
    }
}

/// Counts a region's present pages; see Linux's `Documentation/admin-guide/mm/pagemap.rst`.
fn add_mapped(region: &GuestRegionMmap, all: &mut ResidentMemory) -> io::Result<()> {
    let pagemap = File::open("/proc/self/pagemap")?;
    let first = region.as_ptr().addr() / PAGE;
    let mut left = usize::try_from(region.len()).map_err(io::Error::other)? / PAGE;
    let mut at = first as u64 * ENTRY as u64;
    let mut bytes = [0; 8192 * ENTRY];
    while left > 0 {
        let count = left.min(bytes.len() / ENTRY);
        let part = &mut bytes[..count * ENTRY];
        pagemap.read_exact_at(part, at)?;
        for &entry in part.as_chunks().0 {
            let entry = u64::from_le_bytes(entry);
            let page = PAGE as u64;
            match entry & (PRESENT | OF_FILE | EXCLUSIVE) {
                // An anonymous page that was only read maps the shared zero page and is not
                // exclusive.
                both if both == PRESENT | EXCLUSIVE => all.own += page,
                both if both & OF_FILE != 0 && both & PRESENT != 0 => all.shared += page,
                _ => {}
            }
        }
        at += part.len() as u64;
        left -= count;
    }
    Ok(())
}

const ENTRY: usize = 8;
const PRESENT: u64 = 1 << 63;
const OF_FILE: u64 = 1 << 61;
const EXCLUSIVE: u64 = 1 << 56;
