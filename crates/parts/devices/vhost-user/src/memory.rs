//! The memory that the front end shares.

use std::fs::File;
use std::sync::{Arc, PoisonError};

use rustix::fs::{MemfdFlags, memfd_create};
use vhost::vhost_user::message::VhostUserMemoryRegion;
use vm_memory::bitmap::NewBitmap;
use vm_memory::{
    FileOffset, GuestAddress, GuestAddressSpace, GuestMemoryAtomic, GuestMemoryBackend,
    GuestMemoryMmap, GuestMemoryRegion, MmapRegion,
};

use crate::Error;
use crate::dirty_log::Log;

/// The guest's memory, which follows the front end's changes. A device needs it to
/// [keep](virtqueue::Request::keep) requests. `L` is `()`, or [`DirtyLog`](crate::DirtyLog).
pub type Memory<L = ()> = GuestMemoryAtomic<GuestMemoryMmap<L>>;

/// Connects the bitmap of the region at a guest address to the log.
pub(crate) type Connect<L> = fn(&L, &Arc<Log>, u64);

/// The front end's memory table and dirty log.
pub(crate) struct Table<L: NewBitmap> {
    pub(crate) handle: Memory<L>,
    /// What `handle` refers to.
    pub(crate) map: Arc<GuestMemoryMmap<L>>,
    pub(crate) log: Arc<Log>,
    connect: Option<Connect<L>>,
    regions: Vec<VhostUserMemoryRegion>,
}

impl<L: NewBitmap> Table<L> {
    pub(crate) fn new(connect: Option<Connect<L>>) -> Self {
        let handle = Memory::new(GuestMemoryMmap::new());
        Self {
            map: handle.memory().into_inner(),
            handle,
            log: Arc::default(),
            connect,
            regions: Vec::new(),
        }
    }

    pub(crate) fn can_log(&self) -> bool {
        self.connect.is_some()
    }

    /// Maps a new table, which does not take effect yet.
    pub(crate) fn prepare(
        &self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
    ) -> Result<GuestMemoryMmap<L>, Error> {
        let mut ranges = Vec::new();
        for (region, file) in regions.iter().zip(files) {
            let (file, size) = check_length(file, region.mmap_offset, region.memory_size)?;
            ranges.push((GuestAddress(region.guest_phys_addr), size, Some(file)));
        }
        ranges.sort_by_key(|range| range.0);
        let map = GuestMemoryMmap::from_ranges_with_files(ranges);
        let map = map.map_err(|error| Error::Map(error.into()))?;
        if let Some(connect) = self.connect {
            for region in map.iter() {
                connect((**region).bitmap(), &self.log, region.start_addr().0);
            }
        }
        self.check_log(&map)?;
        Ok(map)
    }

    pub(crate) fn replace(&mut self, regions: &[VhostUserMemoryRegion], map: GuestMemoryMmap<L>) {
        let current = self.handle.lock().unwrap_or_else(PoisonError::into_inner);
        current.replace(map);
        self.map = self.handle.memory().into_inner();
        self.regions = regions.to_vec();
    }

    pub(crate) fn check_log(&self, map: &GuestMemoryMmap<L>) -> Result<(), Error> {
        match self.log.ends_before(map.last_addr().0) {
            true => Err(Error::LogTooSmall),
            false => Ok(()),
        }
    }

    /// Translates an address in the front end's process, as rings have, to a guest address.
    pub(crate) fn guest_address(&self, address: u64) -> Option<u64> {
        self.regions.iter().find_map(|region| {
            let offset = address.checked_sub(region.user_addr)?;
            (offset < region.memory_size).then(|| region.guest_phys_addr + offset)
        })
    }
}

/// Maps a part of a file that is not guest memory.
pub(crate) fn map_file(file: File, offset: u64, size: u64) -> Result<MmapRegion, Error> {
    let (file, size) = check_length(file, offset, size)?;
    MmapRegion::from_file(file, size).map_err(|error| Error::Map(error.into()))
}

/// Creates a file of zeros that exists only in memory.
pub(crate) fn create_file(name: &str, size: u64) -> Result<File, Error> {
    let file = File::from(memfd_create(name, MemfdFlags::CLOEXEC)?);
    file.set_len(size)?;
    Ok(file)
}

fn check_length(file: File, offset: u64, size: u64) -> Result<(FileOffset, usize), Error> {
    let metadata = file.metadata()?;
    // Devices such as persistent memory report no length.
    let end = offset.checked_add(size);
    let is_short = metadata.is_file() && end.is_none_or(|end| metadata.len() < end);
    let size = usize::try_from(size).ok().filter(|_| !is_short);
    Ok((FileOffset::new(file, offset), size.ok_or(Error::ShortFile)?))
}
