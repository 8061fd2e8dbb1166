//! Copy-on-write memory for forks.

use std::fs::File;
use std::io;

use guest_boot::kernel::Ram;
use rustix::mm::{MapFlags, ProtFlags};
use vm_memory::mmap::MmapRegionBuilder;
use vm_memory::{FileOffset, GuestAddress, GuestRegionMmap};

use super::Snapshot;

/// An immutable snapshot from which machines are forked.
pub type ForkPoint = Snapshot<SharedMemory>;

/// Guest memory that forks share copy-on-write.
#[derive(Debug)]
pub struct SharedMemory(pub(crate) Vec<SharedRegion>);

/// A memory region backed by a snapshot file or a memfd.
#[derive(Debug)]
pub(crate) struct SharedRegion {
    pub(crate) start: GuestAddress,
    pub(crate) length: usize,
    pub(crate) file: File,
    /// The region's offset in `file`.
    pub(crate) offset: u64,
}

impl SharedMemory {
    /// Creates a private copy-on-write mapping.
    pub(crate) fn map(&self) -> io::Result<Ram> {
        let regions = self.0.iter().map(|shared| {
            let file = shared.file.try_clone()?;
            let region = MmapRegionBuilder::new(shared.length)
                .with_file_offset(FileOffset::new(file, shared.offset))
                .with_mmap_prot((ProtFlags::READ | ProtFlags::WRITE).bits().cast_signed())
                .with_mmap_flags(
                    (MapFlags::PRIVATE | MapFlags::NORESERVE)
                        .bits()
                        .cast_signed(),
                )
                .build()
                .map_err(io::Error::other)?;
            GuestRegionMmap::new(region, shared.start)
                .ok_or_else(|| io::Error::other("no such address"))
        });
        let regions: io::Result<Vec<_>> = regions.collect();
        Ram::from_regions(regions?).map_err(io::Error::other)
    }
}
