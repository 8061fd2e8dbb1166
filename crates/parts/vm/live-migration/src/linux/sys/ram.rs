//! Access to guest memory by page number.

use std::any::Any;
use std::io;
use std::ptr::NonNull;
use std::sync::Arc;

use rustix::mm::{Advice, madvise};
use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion, VolatileSlice};

use crate::{Layout, PageRange};

/// The guest's memory as pages of the host's page size, numbered from the lowest address, without
/// holes.
#[derive(Clone, Debug)]
pub struct GuestRam {
    regions: Arc<[Region]>,
    page_size: usize,
    pages: u64,
    /// Keeps the memory mapped.
    _memory: Arc<dyn Keep>,
}

trait Keep: Any + Send + Sync + std::fmt::Debug {}

impl<T: Any + Send + Sync + std::fmt::Debug> Keep for T {}

/// A contiguous mapping of guest memory.
#[derive(Debug)]
pub(super) struct Region {
    start: NonNull<u8>,
    len: usize,
    /// The number of the region's first page.
    first: u64,
    /// The region's guest-physical address.
    gpa: u64,
    /// Whether the region is a shared file mapping, which other processes may have, too.
    shared: bool,
}

// SAFETY: the memory stays mapped while the region exists. It is accessed only through raw copies,
// which may race with the guest (see `GuestRam::read`).
unsafe impl Send for Region {}
// SAFETY: shared access only copies bytes, and never creates references into the mapping.
unsafe impl Sync for Region {}

impl Region {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_shared(&self) -> bool {
        self.shared
    }

    /// Returns the host address of the byte at `offset` in the region, as the `u64` that kernel
    /// interfaces take.
    pub(super) fn address(&self, offset: usize) -> u64 {
        (self.start.as_ptr().addr() + offset) as u64
    }

    fn pointer_at(&self, offset: usize, len: usize) -> *mut u8 {
        assert!(
            offset <= self.len && len <= self.len - offset,
            "outside of the region"
        );
        // SAFETY: the line above checks that the offset is within the mapping.
        unsafe { self.start.as_ptr().add(offset) }
    }
}

impl GuestRam {
    /// Numbers the pages of guest memory. Both sides of a migration must have the same regions.
    /// `None` if a region does not consist of whole pages, or there is none.
    ///
    /// The migration's own writes are not recorded in the memory's dirty bitmap.
    pub fn new<B>(memory: &GuestMemoryMmap<B>) -> Option<Self>
    where
        B: Bitmap + Send + Sync + std::fmt::Debug + 'static,
    {
        let page_size = rustix::param::page_size();
        let mut regions = Vec::new();
        let mut pages = 0;
        for region in memory.iter() {
            let len = usize::try_from(region.len()).ok()?;
            let start = NonNull::new(region.as_ptr())?;
            if len % page_size != 0 || start.as_ptr().addr() % page_size != 0 {
                return None;
            }
            regions.push(Region {
                start,
                len,
                first: pages,
                gpa: region.start_addr().0,
                shared: region.file_offset().is_some(),
            });
            pages += (len / page_size) as u64;
        }
        (pages > 0).then(|| Self {
            regions: regions.into(),
            page_size,
            pages,
            _memory: Arc::new(memory.clone()),
        })
    }

    /// Returns the memory layout, which must be equal on both sides. `machine` identifies the rest
    /// of the configuration, which must be equal too.
    pub fn layout(&self, machine: u64) -> Layout {
        Layout {
            pages: self.pages,
            page_size: u32::try_from(self.page_size).expect("pages of the host are small"),
            machine,
        }
    }

    /// The page at this guest-physical address.
    pub fn page_of(&self, gpa: u64) -> Option<u64> {
        let end = |region: &Region| region.gpa + region.len as u64;
        let holds = |region: &&Region| (region.gpa..end(region)).contains(&gpa);
        let region = self.regions.iter().find(holds)?;
        Some(region.first + (gpa - region.gpa) / self.page_size as u64)
    }

    pub(super) fn regions(&self) -> &[Region] {
        &self.regions
    }

    /// The region and offset of a page, and the number of bytes from there to the end of the
    /// region.
    pub(super) fn locate_page(&self, page: u64) -> (&Region, usize, usize) {
        assert!(page < self.pages, "page {page} of {}", self.pages);
        let index = self.regions.partition_point(|region| region.first <= page) - 1;
        let region = &self.regions[index];
        let offset = usize::try_from(page - region.first).expect("mapped") * self.page_size;
        (region, offset, region.len - offset)
    }

    /// The page at this host address.
    pub(super) fn page_at(&self, address: u64) -> Option<u64> {
        let holds = |region: &&Region| {
            (region.address(0)..region.address(0) + region.len as u64).contains(&address)
        };
        let region = self.regions.iter().find(holds)?;
        Some(region.first + (address - region.address(0)) / self.page_size as u64)
    }

    /// Splits a range of pages at region boundaries. Returns the region, offset, length and first
    /// page of each part.
    pub(super) fn split_by_region(
        &self,
        range: PageRange,
    ) -> impl Iterator<Item = (&Region, usize, usize, u64)> {
        let mut page = range.first;
        std::iter::from_fn(move || {
            let left = usize::try_from(range.end() - page).expect("mapped") * self.page_size;
            if left == 0 {
                return None;
            }
            let (region, offset, rest) = self.locate_page(page);
            let piece = (region, offset, left.min(rest), page);
            page += (piece.2 / self.page_size) as u64;
            Some(piece)
        })
    }

    /// Copies a page out of guest memory. If the guest writes to the page meanwhile, the copy may
    /// be torn, but the page is then marked dirty.
    ///
    /// # Panics
    ///
    /// If the guest has no such page, or `bytes` does not have the length of a page.
    pub fn read(&self, page: u64, bytes: &mut [u8]) {
        assert_eq!(bytes.len(), self.page_size, "a page has another length");
        let (region, offset, _) = self.locate_page(page);
        let from = region.pointer_at(offset, bytes.len());
        // SAFETY: both have the same length, which was checked above, and `bytes` is not guest
        // memory, as that is never borrowed. A copy that races with the guest contains arbitrary
        // bytes, which are all valid.
        unsafe { std::ptr::copy_nonoverlapping(from, bytes.as_mut_ptr(), bytes.len()) };
    }

    /// Copies the bytes from `offset` in `page` on, like [`read`](Self::read).
    pub(in crate::linux) fn read_at(&self, page: u64, offset: usize, bytes: &mut [u8]) {
        let (region, start, _) = self.locate_page(page);
        let from = region.pointer_at(start + offset, bytes.len());
        // SAFETY: as in `read`.
        unsafe { std::ptr::copy_nonoverlapping(from, bytes.as_mut_ptr(), bytes.len()) };
    }

    /// Returns the memory of some pages as slices for the kernel to access, one per region, each
    /// with its first page number.
    pub(in crate::linux) fn slices(
        &self,
        range: PageRange,
    ) -> impl Iterator<Item = (u64, VolatileSlice<'_>)> {
        self.split_by_region(range)
            .map(|(region, offset, len, page)| {
                // SAFETY: `pointer_at` checks that the range lies within the mapping, which lives
                // as long as `self`. A volatile slice creates no reference to the memory.
                let slice = unsafe { VolatileSlice::new(region.pointer_at(offset, len), len) };
                (page, slice)
            })
    }

    /// Copies whole pages into guest memory, starting at `page`.
    ///
    /// # Panics
    ///
    /// If the guest has no such pages, or `bytes` does not consist of whole pages.
    pub fn write(&self, page: u64, bytes: &[u8]) {
        assert_eq!(bytes.len() % self.page_size, 0, "not whole pages");
        let count = u32::try_from(bytes.len() / self.page_size).expect("few");
        let mut rest = bytes;
        for (region, offset, len, _) in self.split_by_region(PageRange { first: page, count }) {
            let (now, later) = rest.split_at(len);
            // SAFETY: both have the same length, and `now` is not guest memory.
            unsafe {
                std::ptr::copy_nonoverlapping(now.as_ptr(), region.pointer_at(offset, len), len);
            };
            rest = later;
        }
    }

    /// Returns the pages to the kernel: they read as zero, or cause a fault if they are watched.
    pub fn discard(&self, range: PageRange) -> io::Result<()> {
        for (region, offset, len, _) in self.split_by_region(range) {
            let advice = if region.shared {
                Advice::LinuxRemove
            } else {
                Advice::LinuxDontNeed
            };
            let start = region.pointer_at(offset, len);
            // SAFETY: the range consists of whole pages within the mapping, and no Rust reference
            // points into guest memory.
            unsafe { madvise(start.cast(), len, advice) }?;
        }
        Ok(())
    }
}
