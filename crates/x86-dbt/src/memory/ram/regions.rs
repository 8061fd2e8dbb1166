//! The regions of guest memory, and their host addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::host_page::HostPage;
use crate::memory::pages::PAGE;

/// Minimum region size for huge pages. Small VMs are often too short-lived to benefit.
const HUGE_PAGE_MIN_REGION: u64 = 64 << 20;

/// The guest-physical address of frame 0 of [`Regions::host_pages`].
const HOST_PAGES: u64 = 1 << 43;

/// The host addresses of guest memory.
#[derive(Clone)]
pub(crate) struct Regions {
    pinned: Arc<[PinnedRegion]>,
    /// Keeps alive the mappings that `pinned` points into.
    memory: Arc<Mutex<dyn Memory + Send>>,
    host_pages: Arc<Mutex<HostPages>>,
}

/// The pages that an emulator's user has supplied. They lie outside the regions, so checkpoints do
/// not cover them.
#[derive(Default)]
struct HostPages {
    addresses: BTreeMap<u64, usize>,
    /// The inverse of `addresses`.
    frames: FxHashMap<usize, u64>,
    /// The addresses of the pages that were ever written through the emulator.
    written: BTreeSet<u64>,
}

/// Type-erased guest memory.
trait Memory {
    /// Marks the page at `gpa` in the dirty bitmap.
    fn mark_dirty(&self, gpa: u64);
}

impl<M: GuestMemoryBackend> Memory for M {
    fn mark_dirty(&self, gpa: u64) {
        if let Some((region, at)) = self.to_region_addr(GuestAddress(gpa)) {
            region.bitmap().mark_dirty(at.0 as usize, PAGE as usize);
        }
    }
}

/// One region: `len` bytes at guest-physical `gpa`, mapped at host address `host`.
#[derive(Clone, Copy)]
struct PinnedRegion {
    gpa: u64,
    len: u64,
    host: *mut u8,
    /// The number of pages in the regions before this one.
    pages_before: u64,
}

// SAFETY: a `PinnedRegion` only holds an address. Each dereference has its own safety argument.
unsafe impl Send for PinnedRegion {}
// SAFETY: a shared `PinnedRegion` only exposes an address; each dereference has its own safety
// argument.
unsafe impl Sync for PinnedRegion {}

/// The reason why a memory region cannot be used as RAM.
#[derive(Debug, thiserror::Error)]
pub enum RamError {
    /// Regions must start and end on page boundaries.
    #[error("the region at {gpa:#x} of {len:#x} bytes is not a multiple of the page size")]
    Unaligned {
        /// Start of the region.
        gpa: u64,
        /// Length of the region in bytes.
        len: u64,
    },
    /// The region has no single host mapping.
    #[error("the region at {gpa:#x} has no host address")]
    Unmapped {
        /// Start of the region.
        gpa: u64,
    },
}

impl Regions {
    /// Pins every region of `memory`, and requests huge pages for the large ones.
    pub(super) fn pin<M>(memory: M) -> Result<Self, RamError>
    where
        M: GuestMemoryBackend + Send + 'static,
    {
        let mut regions = Vec::new();
        for region in memory.iter() {
            let (gpa, len) = (region.start_addr().0, region.len());
            if gpa % PAGE != 0 || len % PAGE != 0 {
                return Err(RamError::Unaligned { gpa, len });
            }
            let slice = region
                .as_volatile_slice()
                .map_err(|_| RamError::Unmapped { gpa })?;
            let host = slice.ptr_guard_mut().as_ptr();
            advise_huge_pages(host, len);
            regions.push(PinnedRegion {
                gpa,
                len,
                host,
                pages_before: 0,
            });
        }
        // Search the largest region first, because most lookups are for it.
        regions.sort_by_key(|region| std::cmp::Reverse(region.len));
        let mut pages = 0;
        for region in &mut regions {
            region.pages_before = pages;
            pages += region.len / PAGE;
        }
        Ok(Self {
            pinned: regions.into(),
            memory: Arc::new(Mutex::new(memory)),
            host_pages: Arc::default(),
        })
    }

    /// Disables huge pages, for sparse memory where each touched page would allocate 2 MiB.
    pub(crate) fn avoid_huge_pages(&self) {
        for region in self.pinned.iter() {
            let (host, len) = (region.host.cast(), region.len as usize);
            // SAFETY: a region is mapped there, and the advice does not change its contents.
            unsafe { libc::madvise(host, len, libc::MADV_NOHUGEPAGE) };
        }
    }

    /// Marks the page that starts at `gpa` in the dirty bitmap.
    pub(super) fn mark_dirty(&self, gpa: u64) {
        let memory = self.memory.lock();
        memory.mark_dirty(gpa);
    }

    /// Returns the total size of all regions.
    pub(crate) fn size(&self) -> u64 {
        self.pinned.iter().map(|region| region.len).sum()
    }

    /// Intersects `len` bytes at `gpa` with RAM; yields at most one address and length per region.
    pub(crate) fn parts(&self, gpa: u64, len: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let end = gpa.saturating_add(len);
        self.pinned.iter().filter_map(move |region| {
            let start = gpa.max(region.gpa);
            // Avoid computing the region's end, which overflows at the top of the address space.
            let before_end = end.saturating_sub(start);
            let len = before_end.min(region.len.checked_sub(start - region.gpa)?);
            (len > 0).then_some((start, len))
        })
    }

    #[inline]
    fn region(&self, gpa: u64) -> Option<&PinnedRegion> {
        let mut regions = self.pinned.iter();
        regions.find(|region| gpa.wrapping_sub(region.gpa) < region.len)
    }

    /// Returns the index of `gpa`'s page among all pages of RAM.
    #[inline]
    pub(crate) fn number(&self, gpa: u64) -> Option<u64> {
        let region = self.region(gpa)?;
        Some(region.pages_before + (gpa - region.gpa) / PAGE)
    }

    /// Returns the host page that backs `gpa`.
    #[inline]
    pub(crate) fn page(&self, gpa: u64) -> Option<HostPage> {
        let page = gpa & !(PAGE - 1);
        let Some(region) = self.region(page) else {
            return self.host_page(page.checked_sub(HOST_PAGES)? / PAGE);
        };
        Some(HostPage(
            region.host.wrapping_add((page - region.gpa) as usize),
        ))
    }

    /// Makes `host` accessible, and returns its guest-physical address. It becomes `frame` unless
    /// it already has one, so that a write through any mapping of it finds its decoded code.
    pub(crate) fn add_host_page(&self, frame: u64, host: HostPage) -> u64 {
        let (mut pages, address) = (self.host_pages(), host.0.expose_provenance());
        let frame = *pages.frames.entry(address).or_insert(frame);
        pages.addresses.insert(frame, address);
        HOST_PAGES + frame * PAGE
    }

    /// Returns whether `gpa` is from [`add_host_page`](Self::add_host_page).
    #[inline]
    pub(crate) fn is_host_page(gpa: u64) -> bool {
        gpa >= HOST_PAGES
    }

    /// Records a write to the page of `gpa`, if that is a host page.
    pub(crate) fn mark_host_page_written(&self, gpa: u64) {
        if Self::is_host_page(gpa)
            && let Some(host) = self.page(gpa)
        {
            self.host_pages().written.insert(host.address());
        }
    }

    /// Returns the numbers of the written pages among the `count` that start at `first`.
    pub(crate) fn written_host_pages(&self, first: HostPage, count: u64) -> BTreeSet<u64> {
        let (start, pages) = (first.address(), self.host_pages());
        // A page of another mapping can start at any offset, and then overlaps two of these.
        let overlapping = start.saturating_sub(PAGE - 1)..start + count * PAGE;
        let ends = (pages.written.range(overlapping)).flat_map(|&page| [page, page + (PAGE - 1)]);
        let numbers = ends.filter_map(|address| Some(address.checked_sub(start)? / PAGE));
        numbers.filter(|&number| number < count).collect()
    }

    /// Forgets the host pages in `frames`, and returns their guest-physical addresses.
    pub(crate) fn remove_host_pages(&self, frames: Range<u64>) -> Vec<u64> {
        let (mut pages, mut removed) = (self.host_pages(), Vec::new());
        while let Some((&frame, &address)) = pages.addresses.range(frames.clone()).next() {
            pages.addresses.remove(&frame);
            pages.frames.remove(&address);
            removed.push(HOST_PAGES + frame * PAGE);
        }
        removed
    }

    #[cold]
    fn host_page(&self, frame: u64) -> Option<HostPage> {
        let address = *self.host_pages().addresses.get(&frame)?;
        Some(HostPage(std::ptr::with_exposed_provenance_mut(address)))
    }

    fn host_pages(&self) -> MutexGuard<'_, HostPages> {
        self.host_pages.lock()
    }
}

/// Requests huge pages for the `len` bytes at `host` if the range is large enough. The range must
/// be a region of guest memory.
pub(super) fn advise_huge_pages(host: *mut u8, len: u64) {
    if len >= HUGE_PAGE_MIN_REGION {
        // SAFETY: a region is mapped there, and the advice does not change its contents.
        unsafe { libc::madvise(host.cast(), len as usize, libc::MADV_HUGEPAGE) };
    }
}
