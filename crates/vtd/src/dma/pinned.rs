//! The view of guest memory that a request of the `virtqueue` crate keeps while it is in flight.

use virtqueue::{RequestMemory, Segment};
use vm_memory::bitmap::BS;
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::iommu::IovaRange;
use vm_memory::{GuestAddress, GuestMemory, GuestMemoryResult, Permissions};

use super::{DmaMemory, Slices, access_kind, first_extent, mark_dirty};
use crate::fault::{AccessKind, Fault};
use crate::requesters::pins::{EXTENTS_MAX, Extent, Pins};

/// One request's view of a [`DmaMemory`], created by [`RequestMemory::pin`].
///
/// Host addresses that are obtained from the view stay valid until it is dropped. Until then, an
/// invalidation of one of their pages does not complete if the guest has changed that page's
/// translation. No other invalidation waits, even if it is global. Dropping the view marks the
/// memory that it has resolved for writing as dirty, in the memory map that is then current.
///
/// A view can resolve up to 65,536 separate ranges. Each access takes a lock of the device.
#[derive(Debug)]
pub struct PinnedDma<M: GuestMemory> {
    dma: DmaMemory<M>,
    index: usize,
}

#[derive(Debug, thiserror::Error)]
enum PinError {
    #[error(transparent)]
    Fault(#[from] Fault),
    #[error("the request has more than {EXTENTS_MAX} separate ranges: split the request")]
    Full,
}

impl<M: GuestMemory + Clone> RequestMemory for DmaMemory<M> {
    type Memory = PinnedDma<M>;
    type Pinned = Box<PinnedDma<M>>;

    fn pin(&self) -> Self::Pinned {
        // The view fetches a newer map itself. `self` lives as long as the device, and would keep
        // every map that it fetched, including unplugged memory.
        let dma = self.clone();
        let index = dma.requester.pins().add();
        Box::new(PinnedDma { dma, index })
    }

    /// The view knows what it has resolved, so `writable` is not translated again.
    fn release(&self, pinned: Self::Pinned, _writable: &[Segment]) {
        drop(pinned);
    }
}

impl<M: GuestMemory> PinnedDma<M> {
    /// Translates `iova`, and records the translation up to `end` or the end of the page.
    fn translate(&self, iova: u64, end: u64, kind: AccessKind) -> Result<(u64, u64), PinError> {
        let requester = &*self.dma.requester;
        let record = |pins: &mut Pins, (address, contiguous): (u64, u64)| {
            let extent = Extent {
                iovas: iova..end.min(iova.saturating_add(contiguous)),
                offset: address.wrapping_sub(iova),
                kind,
            };
            let is_recorded = pins.record(self.index, &extent);
            is_recorded
                .then_some((address, contiguous))
                .ok_or(PinError::Full)
        };
        // An invalidation updates the TLB and then locks the pins. It therefore either finds the
        // record, or has removed the entry before this lookup.
        let mut pins = requester.pins();
        if let Some(hit) = requester.tlb.lookup(iova, kind) {
            return record(&mut pins, hit);
        }
        drop(pins);
        self.dma.unit.with_unit(|unit, memory| {
            let found = unit.fill(memory, requester, iova, kind)?;
            record(&mut requester.pins(), found)
        })
    }
}

impl<M: GuestMemory> GuestMemory for PinnedDma<M> {
    type PhysicalMemory = M::PhysicalMemory;
    type Bitmap = M::Bitmap;

    fn check_range(&self, base: GuestAddress, length: usize, access: Permissions) -> bool {
        self.dma.check_range(base, length, access)
    }

    fn get_slices<'a>(
        &'a self,
        base: GuestAddress,
        length: usize,
        access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, BS<'a, Self::Bitmap>>> {
        let end = base.0.saturating_add(length as u64);
        let translate = move |iova| self.translate(iova, end, access_kind(access));
        let next_extent = move |left: usize| {
            let base = GuestAddress(base.0 + (length - left) as u64);
            let range = IovaRange { base, length: left };
            let (address, bytes) = first_extent(range, translate, left == length)?;
            let memory = self.dma.memory();
            memory.get_slices(GuestAddress(address), bytes, access)
        };
        Ok(Slices {
            extent: next_extent(length)?,
            next_extent,
            left: length,
            _guard: (),
        })
    }
}

impl<M: GuestMemory> Drop for PinnedDma<M> {
    fn drop(&mut self) {
        let pin = self.dma.requester.pins().remove(self.index);
        let mut marked = None;
        // Repeat if the memory is replaced in the meantime.
        while marked != Some(self.dma.requester.memory_version()) {
            marked = Some(self.dma.requester.memory_version());
            for extent in pin.extents().filter(|extent| extent.kind.writes()) {
                let address = extent.iovas.start.wrapping_add(extent.offset);
                let bytes = extent.iovas.end - extent.iovas.start;
                mark_dirty(self.dma.memory(), address, bytes);
            }
        }
        if pin.delays_invalidation() {
            self.dma.unit.resume();
        }
    }
}
