//! The memory of a vfio-user client, as the server's device accesses it. It is mapped where that is
//! safe, and otherwise read and written piece by piece, through a file or with requests to the
//! client.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::iter::FusedIterator;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use rustix::fs::{SealFlags, fcntl_get_seals};
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::{
    FileOffset, GuestAddress, GuestMemory, GuestMemoryError, GuestMemoryMmap, GuestMemoryResult,
    MmapRegion, Permissions, VolatileMemory, VolatileSlice,
};

use super::ConnectionError;
use super::link::Link;
use crate::{DATA_MAX, DmaRegion, Reply, Request};

/// All memory that the client allows the function to use, as [`GuestMemory`].
#[derive(Debug)]
pub struct ClientMemory {
    regions: BTreeMap<u64, Mapped>,
    bounce: Bounce,
    link: Rc<RefCell<Link>>,
    counts: Cell<DmaCounts>,
}

/// How many times the device accessed memory, by method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DmaCounts {
    /// Accesses to mapped memory.
    pub mapped: u64,
    /// Reads and writes of files.
    pub files: u64,
    /// Accesses that were sent to the client as DMA requests.
    pub messages: u64,
    /// Accesses that failed.
    pub refused: u64,
}

#[derive(Debug)]
struct Mapped {
    region: DmaRegion,
    backing: Backing,
}

#[derive(Debug)]
enum Backing {
    /// The size of the file is sealed, so accessing its mapping is safe.
    Memory(MmapRegion<()>),
    /// The client could truncate the file at any time. Reads and writes would then fail, but
    /// accessing a mapping would kill this process.
    File(File),
    /// There is no file, so each access is sent to the client as a DMA request.
    Client,
}

/// Buffer for memory that is not mapped.
#[derive(Debug)]
struct Bounce {
    room: MmapRegion<()>,
    used: Cell<usize>,
    /// Data that the device has written and that has not been sent to the client: address, position
    /// in the buffer, length.
    pending: RefCell<Vec<(u64, usize, usize)>>,
}

impl ClientMemory {
    pub(super) fn new(link: Rc<RefCell<Link>>) -> io::Result<Self> {
        Ok(Self {
            regions: BTreeMap::new(),
            bounce: Bounce {
                room: MmapRegion::new(BOUNCE).map_err(io::Error::other)?,
                used: Cell::new(0),
                pending: RefCell::default(),
            },
            link,
            counts: Cell::default(),
        })
    }

    /// How many times memory was accessed, by method.
    #[must_use]
    pub fn counts(&self) -> DmaCounts {
        self.counts.get()
    }

    /// Adds a region. The session has checked that it does not overlap any other.
    pub(super) fn map(&mut self, region: DmaRegion, file: Option<OwnedFd>) -> io::Result<()> {
        let backing = match file.map(File::from) {
            None => Backing::Client,
            Some(file) if is_safe_to_map(&file, &region)? => {
                let size = usize::try_from(region.size).map_err(io::Error::other)?;
                let file = FileOffset::new(file, region.offset);
                Backing::Memory(MmapRegion::from_file(file, size).map_err(io::Error::other)?)
            }
            Some(file) => Backing::File(file),
        };
        self.regions
            .insert(region.address, Mapped { region, backing });
        Ok(())
    }

    pub(super) fn unmap(&mut self, regions: &[DmaRegion]) {
        for region in regions {
            self.regions.remove(&region.address);
        }
    }

    /// Flushes the device's pending writes from the bounce buffer to the client's memory.
    pub(super) fn flush(&self) {
        let pending = self.bounce.pending.take();
        for (address, at, length) in pending {
            let mut data = vec![0; length];
            let slice = self.bounce.room.get_slice(at, length);
            let copied = slice.map(|slice| slice.copy_to(&mut data[..]));
            if copied.is_err() || self.write_to_backing(address, &data).is_err() {
                self.update_counts(|counts| counts.refused += 1);
            }
        }
    }

    fn write_to_backing(&self, address: u64, data: &[u8]) -> Result<(), ConnectionError> {
        // The region may have been unmapped meanwhile.
        let (mapped, offset) = self
            .find_region(address)
            .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        match &mapped.backing {
            Backing::Memory(_) => unreachable!("mapped memory does not bounce"),
            Backing::File(file) => {
                self.update_counts(|counts| counts.files += 1);
                Ok(file.write_all_at(data, mapped.region.offset + offset)?)
            }
            Backing::Client => {
                self.update_counts(|counts| counts.messages += 1);
                let data = data.to_vec();
                self.call(&Request::DmaWrite { address, data }).map(drop)
            }
        }
    }

    fn read_from_backing(
        &self,
        mapped: &Mapped,
        offset: u64,
        data: &mut [u8],
    ) -> Result<(), ConnectionError> {
        match &mapped.backing {
            Backing::Memory(_) => unreachable!("mapped memory does not bounce"),
            Backing::File(file) => {
                self.update_counts(|counts| counts.files += 1);
                Ok(file.read_exact_at(data, mapped.region.offset + offset)?)
            }
            Backing::Client => {
                self.update_counts(|counts| counts.messages += 1);
                let address = mapped.region.address + offset;
                let count = data.len() as u64;
                match self.call(&Request::DmaRead { address, count })? {
                    Reply::Data(read) => data.copy_from_slice(&read),
                    _ => unreachable!("a read is answered with data"),
                }
                Ok(())
            }
        }
    }

    /// Sends a request to the client and waits for the reply. Meanwhile, commands from the client
    /// are queued.
    fn call(&self, request: &Request) -> Result<Reply, ConnectionError> {
        let mut link = self.link.borrow_mut();
        link.call(request, &[], |_, message| Ok(Some(message)))
    }

    fn find_region(&self, address: u64) -> Option<(&Mapped, u64)> {
        let (_, mapped) = self.regions.range(..=address).next_back()?;
        let offset = address - mapped.region.address;
        (offset < mapped.region.size).then_some((mapped, offset))
    }

    /// The part of a range that starts at `address`, is in one region, and fits into a message.
    fn next_chunk(
        &self,
        address: u64,
        count: usize,
        access: Permissions,
    ) -> GuestMemoryResult<VolatileSlice<'_>> {
        let found = self.find_region(address);
        let (mapped, offset) =
            found.ok_or(GuestMemoryError::InvalidGuestAddress(GuestAddress(address)))?;
        let left = usize::try_from(mapped.region.size - offset).unwrap_or(usize::MAX);
        let count = count.min(left);
        if let Backing::Memory(memory) = &mapped.backing {
            self.update_counts(|counts| counts.mapped += 1);
            let offset = usize::try_from(offset).expect("mapped, so it fits");
            return Ok(memory.get_slice(offset, count)?);
        }
        let count = count.min(DATA_MAX);
        // Flush pending writes before a read, so that the device sees its own writes.
        if reads(access) || !self.bounce.has_capacity(count) {
            self.flush();
        }
        let at = self.bounce.allocate(count);
        let slice = self.bounce.room.get_slice(at, count)?;
        if reads(access) {
            let mut data = vec![0; count];
            let fetched = self.read_from_backing(mapped, offset, &mut data);
            fetched.map_err(|error| GuestMemoryError::IOError(io::Error::other(error)))?;
            slice.copy_from(&data);
        }
        if access.has_write() {
            let mut pending = self.bounce.pending.borrow_mut();
            pending.push((address, at, count));
        }
        Ok(slice)
    }

    fn permits(&self, address: u64, count: usize, access: Permissions) -> bool {
        let (mut address, mut left) = (address, count as u64);
        while left > 0 {
            let Some((mapped, offset)) = self.find_region(address) else {
                return false;
            };
            let direction = mapped.region.direction;
            let denied = reads(access) && !direction.read || access.has_write() && !direction.write;
            if denied {
                return false;
            }
            let here = left.min(mapped.region.size - offset);
            left -= here;
            match address.checked_add(here) {
                Some(next) => address = next,
                None => return left == 0,
            }
        }
        true
    }

    fn update_counts(&self, change: impl FnOnce(&mut DmaCounts)) {
        let mut counts = self.counts.get();
        change(&mut counts);
        self.counts.set(counts);
    }
}

impl Bounce {
    fn has_capacity(&self, count: usize) -> bool {
        self.used.get() + count <= BOUNCE
    }

    /// Allocates `count` bytes of the bounce buffer, wrapping around when it is full. Reuse is safe
    /// because each allocation is needed only until its data is copied.
    fn allocate(&self, count: usize) -> usize {
        let at = if self.has_capacity(count) {
            self.used.get()
        } else {
            0
        };
        self.used.set(at + count);
        at
    }
}

impl GuestMemory for ClientMemory {
    type PhysicalMemory = GuestMemoryMmap<()>;
    type Bitmap = ();

    fn check_range(&self, start: GuestAddress, count: usize, access: Permissions) -> bool {
        self.permits(start.0, count, access)
    }

    fn get_slices<'a>(
        &'a self,
        start: GuestAddress,
        count: usize,
        access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, ()>> {
        if !self.permits(start.0, count, access) {
            self.update_counts(|counts| counts.refused += 1);
            return Err(GuestMemoryError::InvalidGuestAddress(start));
        }
        Ok(Slices {
            memory: self,
            address: start.0,
            left: count,
            access,
        })
    }
}

struct Slices<'a> {
    memory: &'a ClientMemory,
    address: u64,
    left: usize,
    access: Permissions,
}

impl<'a> Iterator for Slices<'a> {
    type Item = GuestMemoryResult<VolatileSlice<'a, ()>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }
        let piece = self.memory.next_chunk(self.address, self.left, self.access);
        match &piece {
            Ok(slice) => {
                self.left -= slice.len();
                self.address = self.address.wrapping_add(slice.len() as u64);
            }
            Err(_) => self.left = 0,
        }
        Some(piece)
    }
}

impl FusedIterator for Slices<'_> {}
impl<'a> GuestMemorySliceIterator<'a, ()> for Slices<'a> {}

fn reads(access: Permissions) -> bool {
    matches!(access, Permissions::Read | Permissions::ReadWrite)
}

/// Returns whether the file is memory whose size is sealed, and contains the whole region, which
/// must start at a page boundary.
fn is_safe_to_map(file: &File, region: &DmaRegion) -> io::Result<bool> {
    let length = file.metadata()?.len();
    let end = region.offset.checked_add(region.size);
    if end.is_none_or(|end| length < end) {
        let reason = "the file ends before the region";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
    }
    let sealed = fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK));
    Ok(sealed && region.offset.is_multiple_of(PAGE) && usize::try_from(region.size).is_ok())
}

const PAGE: u64 = 4096;
/// Size of the buffer for memory that is not mapped, in bytes: enough for several messages of
/// maximum length.
const BOUNCE: usize = 8 << 20;

#[cfg(test)]
mod tests;
