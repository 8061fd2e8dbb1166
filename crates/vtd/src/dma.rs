//! Guest memory as seen by a device behind an IOMMU.

mod maps;
#[cfg(feature = "virtqueue")]
pub(crate) mod pinned;

use std::fmt;
use std::iter::FusedIterator;
use std::sync::Arc;

use vm_memory::bitmap::{BS, Bitmap, BitmapSlice};
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::iommu::{Error, IovaRange};
use vm_memory::{
    GuestAddress, GuestMemory, GuestMemoryError, GuestMemoryResult, Permissions, VolatileSlice,
};

use crate::fault::{AccessKind, Fault};
use crate::requesters::in_flight::{Access, Ticket};
use crate::requesters::{Requester, thread_slot};
use crate::shared::SharedUnit;
use crate::unit::Unit;
use maps::Maps;

/// Maximum number of pages in one access. The guest controls the length of an access, so the work
/// must be bounded.
pub(crate) const PAGES_MAX: usize = 1 << 14;

/// One device's view of guest memory. It implements [`GuestMemory`] with I/O virtual addresses
/// (IOVAs).
///
/// Created by [`SharedUnit::dma_memory`]. See the [crate documentation](crate) for an example.
///
/// - **Faults.** If the tables deny any part of a range, the access fails before any data is
///   copied, and the fault is reported to the guest. `check_range` reports faults too. A range may
///   span up to 16,384 pages.
/// - **Dirty pages.** Writes are recorded in the dirty bitmap of `M` by guest-physical address.
/// - **Caching.** A hit in the device's TLB takes no lock and allocates nothing, while the device
///   has at most 16 accesses in flight.
/// - **Draining.** An invalidation completes only after the accesses to its pages that were in
///   flight have ended. An access lasts for one call of [`Bytes`](vm_memory::Bytes), or while the
///   iterator of `get_slices` exists. Code that keeps slices or pointers for longer needs a
///   `virtqueue::KeptRequest` (with the feature `virtqueue`) or
///   [`begin_access`](Self::begin_access).
/// - **Hotplug.** The view follows [`SharedUnit::set_memory`].
pub struct DmaMemory<M> {
    unit: SharedUnit<M>,
    maps: Maps<M>,
    /// This is `M::clone`, which `GuestMemory` needs without having the bound.
    clone_memory: fn(&M) -> M,
    requester: Arc<Requester>,
}

/// Marks a DMA access as in flight until the guard is dropped. See [`DmaMemory::begin_access`].
#[derive(Debug)]
#[must_use = "the access ends when its guard is dropped"]
pub struct AccessGuard<'a, M: GuestMemory> {
    dma: &'a DmaMemory<M>,
    ticket: Ticket,
}

impl<M: GuestMemory> DmaMemory<M> {
    /// The unit must be locked, so that `memory` has the requester's current version.
    pub(crate) fn new(unit: SharedUnit<M>, memory: &M, requester: Arc<Requester>) -> Self
    where
        M: Clone,
    {
        Self {
            unit,
            maps: Maps::new(requester.memory_version(), memory.clone()),
            clone_memory: M::clone,
            requester,
        }
    }

    /// Begins a DMA access to any address. Invalidations of the device's domain do not complete
    /// until the guard is dropped, so slices obtained in the meantime stay valid.
    ///
    /// Holding the guard does not block any VMM thread. However, a guest that unmaps any of this
    /// device's buffers spins until the guard is dropped, so do not hold it during host I/O. An
    /// iterator of `get_slices` and a `virtqueue::KeptRequest` hold back only their own pages.
    ///
    /// ```
    /// use vtd::vm_memory::{Bytes, GuestAddress, GuestMemory, GuestMemoryMmap, Permissions};
    /// use vtd::{Capabilities, SharedUnit, SourceId, Unit};
    ///
    /// let ram = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x1000)])?;
    /// let iommu = SharedUnit::polled(Unit::new(Capabilities::legacy()), ram);
    /// let dma = iommu.dma_memory(SourceId::new(0, 2, 0));
    ///
    /// let access = dma.begin_access();
    /// let slices = dma.get_slices(GuestAddress(0x100), 4, Permissions::Write)?;
    /// let slices = slices.collect::<Result<Vec<_>, _>>()?;
    /// slices[0].write_slice(b"data", 0)?;
    /// drop(access);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline]
    pub fn begin_access(&self) -> AccessGuard<'_, M> {
        let ticket = self.requester.in_flight.begin_everywhere(thread_slot());
        AccessGuard { dma: self, ticket }
    }

    /// Returns the current guest-physical memory.
    #[inline]
    fn memory(&self) -> &M {
        if self.maps.version == self.requester.memory_version() {
            return &self.maps.memory;
        }
        self.replaced_memory()
    }

    #[cold]
    fn replaced_memory(&self) -> &M {
        let version = || self.requester.memory_version();
        let fetch = |_: &mut Unit, memory: &M| Maps::new(version(), (self.clone_memory)(memory));
        let current = || self.unit.with_unit(fetch);
        &self.maps.at_least(version(), current).memory
    }

    /// Finishes an access that the unit has flagged, and resumes the invalidation queue.
    #[cold]
    fn end_flagged(&self, access: &Access) {
        self.unit.with_unit(|unit, memory| {
            let (mut iova, end) = (access.range.start, access.range.end);
            while access.has_marked_old_memory() && iova < end {
                let request = self.requester.request(iova, AccessKind::Write);
                let found = if unit.is_translation_enabled() {
                    unit.translate_uncached(memory, &request)
                } else {
                    unit.translate(memory, &request)
                };
                let Ok(found) = found else { break };
                let bytes = found.contiguous().min(end - iova);
                mark_dirty(memory, found.address, bytes);
                iova += bytes;
            }
            unit.process(memory);
        });
    }

    #[inline]
    fn translate(&self, iova: u64, kind: AccessKind) -> Result<(u64, u64), Fault> {
        match self.requester.tlb.lookup(iova, kind) {
            Some(hit) => Ok(hit),
            None => self.translate_slow(iova, kind),
        }
    }

    #[cold]
    fn translate_slow(&self, iova: u64, kind: AccessKind) -> Result<(u64, u64), Fault> {
        self.unit
            .with_unit(|unit, memory| unit.fill(memory, &self.requester, iova, kind))
    }

    #[inline(never)]
    fn first_extent(
        &self,
        range: IovaRange,
        kind: AccessKind,
        check_all: bool,
    ) -> GuestMemoryResult<(u64, usize)> {
        first_extent(range, |iova| self.translate(iova, kind), check_all)
    }
}

/// Returns the address and length of the longest physically contiguous prefix of `range`. If
/// `check_all` is set, also checks that the rest of the range is accessible.
#[inline]
fn first_extent<E: fmt::Display>(
    range: IovaRange,
    translate: impl FnMut(u64) -> Result<(u64, u64), E>,
    check_all: bool,
) -> GuestMemoryResult<(u64, usize)> {
    let (mut start, mut length, mut is_contiguous) = (0, 0, true);
    let extend = |address, bytes| {
        if length == 0 {
            start = address;
        }
        is_contiguous &= address == start + length as u64;
        length += if is_contiguous { bytes } else { 0 };
        is_contiguous || check_all
    };
    for_each_page(range, translate, extend).map_err(GuestMemoryError::IommuError)?;
    Ok((start, length))
}

/// Marks `bytes` bytes from `address` on as dirty.
///
/// After an address without memory, such as an unplugged one, marking continues with the next page.
/// At most `PAGES_MAX` pages are skipped, because the guest chooses the range.
pub(crate) fn mark_dirty<M: GuestMemory>(memory: &M, mut address: u64, bytes: u64) {
    let end = address.saturating_add(bytes);
    for _ in 0..=PAGES_MAX {
        let Some(left @ 1..) = end.checked_sub(address) else {
            return;
        };
        let left = usize::try_from(left).unwrap_or(usize::MAX);
        let slices = memory.get_slices(GuestAddress(address), left, Permissions::Write);
        for slice in slices.into_iter().flatten().flatten() {
            slice.bitmap().mark_dirty(0, slice.len());
            address += slice.len() as u64;
        }
        address = (address | 0xfff).saturating_add(1);
    }
}

/// Translates `range` page by page, and calls `visit` with each guest-physical address and length.
/// Stops early if `visit` returns `false`.
pub(crate) fn for_each_page<E: fmt::Display>(
    range: IovaRange,
    mut translate: impl FnMut(u64) -> Result<(u64, u64), E>,
    mut visit: impl FnMut(u64, usize) -> bool,
) -> Result<(), Error> {
    let (mut iova, mut left) = (range.base.0, range.length);
    let fail = |reason| {
        Err(Error::CannotResolve {
            iova_range: range,
            reason,
        })
    };
    if iova.checked_add(left as u64).is_none() {
        return fail("the range ends beyond all addresses".into());
    }
    let mut pages = 0;
    while left > 0 {
        if pages == PAGES_MAX {
            return fail(format!(
                "it has more than {PAGES_MAX} pages: split the access"
            ));
        }
        let (address, contiguous) = match translate(iova) {
            Ok(found) => found,
            Err(fault) => return fail(fault.to_string()),
        };
        let bytes = usize::try_from(contiguous).unwrap_or(left).min(left);
        if !visit(address, bytes) {
            break;
        }
        (iova, left, pages) = (iova + bytes as u64, left - bytes, pages + 1);
    }
    Ok(())
}

/// Converts vm-memory permissions to an access kind. `Permissions::No` is treated as a read.
#[inline]
pub(crate) fn access_kind(access: Permissions) -> AccessKind {
    match access {
        Permissions::No | Permissions::Read => AccessKind::Read,
        Permissions::Write => AccessKind::Write,
        Permissions::ReadWrite => AccessKind::ReadWrite,
    }
}

impl<M: GuestMemory> GuestMemory for DmaMemory<M> {
    type PhysicalMemory = M::PhysicalMemory;
    type Bitmap = M::Bitmap;

    fn check_range(&self, base: GuestAddress, length: usize, access: Permissions) -> bool {
        let mut is_backed = true;
        let translate = |iova| self.translate(iova, access_kind(access));
        let translated = for_each_page(IovaRange { base, length }, translate, |address, bytes| {
            is_backed &= self
                .memory()
                .check_range(GuestAddress(address), bytes, access);
            true
        });
        translated.is_ok() && is_backed
    }

    #[inline]
    fn get_slices<'a>(
        &'a self,
        base: GuestAddress,
        length: usize,
        access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, BS<'a, Self::Bitmap>>> {
        // Register the access before the TLB lookup. A concurrent invalidation then either waits
        // for the access, or has already flushed the entry.
        let (in_flight, kind) = (&self.requester.in_flight, access_kind(access));
        let ticket = in_flight.begin(thread_slot(), base.0, length as u64, kind.writes());
        let guard = AccessGuard { dma: self, ticket };
        let (address, bytes) = match self.requester.tlb.lookup(base.0, kind) {
            Some((address, contiguous)) if length as u64 <= contiguous => (address, length),
            _ => self.first_extent(IovaRange { base, length }, kind, true)?,
        };
        let memory = self.memory();
        // Translate later extents again on demand, to avoid allocating a list of them.
        let next_extent = move |left: usize| {
            let base = GuestAddress(base.0 + (length - left) as u64);
            let (address, bytes) =
                self.first_extent(IovaRange { base, length: left }, kind, false)?;
            memory.get_slices(GuestAddress(address), bytes, access)
        };
        Ok(Slices {
            extent: memory.get_slices(GuestAddress(address), bytes, access)?,
            next_extent,
            left: length,
            _guard: guard,
        })
    }
}

impl<M: GuestMemory> Drop for AccessGuard<'_, M> {
    #[inline]
    fn drop(&mut self) {
        if let Some(access) = self.dma.requester.in_flight.end(self.ticket) {
            self.dma.end_flagged(&access);
        }
    }
}

impl<M: Clone> Clone for DmaMemory<M> {
    fn clone(&self) -> Self {
        let newest = self.maps.newest();
        Self {
            unit: self.unit.clone(),
            maps: Maps::new(newest.version, newest.memory.clone()),
            clone_memory: self.clone_memory,
            requester: Arc::clone(&self.requester),
        }
    }
}

impl<M> fmt::Debug for DmaMemory<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DmaMemory").field(&self.requester).finish()
    }
}

struct Slices<I, F, G> {
    /// The slices of the current physically contiguous part.
    extent: I,
    next_extent: F,
    /// Number of bytes left to yield. An error sets this to 0, which ends the iteration.
    left: usize,
    _guard: G,
}

impl<'a, B: BitmapSlice, I, F, G> Iterator for Slices<I, F, G>
where
    I: Iterator<Item = GuestMemoryResult<VolatileSlice<'a, B>>>,
    F: Fn(usize) -> GuestMemoryResult<I>,
{
    type Item = I::Item;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        while self.left > 0 {
            let advanced = match self.extent.next() {
                Some(Ok(slice)) => {
                    self.left -= slice.len();
                    return Some(Ok(slice));
                }
                Some(Err(error)) => Err(error),
                None => (self.next_extent)(self.left).map(|next| self.extent = next),
            };
            if let Err(error) = advanced {
                self.left = 0;
                return Some(Err(error));
            }
        }
        None
    }
}

impl<I, F, G> FusedIterator for Slices<I, F, G> where Self: Iterator {}

impl<'a, B: BitmapSlice, I, F, G> GuestMemorySliceIterator<'a, B> for Slices<I, F, G> where
    Self: Iterator<Item = GuestMemoryResult<VolatileSlice<'a, B>>>
{
}
