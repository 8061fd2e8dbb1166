//! Guest memory that a request can keep for as long as it is in flight.

use std::ops::Deref;
use std::sync::Arc;

use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestMemory, GuestMemoryBackend, GuestMemoryRegion};

use crate::Segment;

/// Guest memory in which each [`KeptRequest`](crate::KeptRequest) pins its buffers.
///
/// It is implemented for `Arc<M>` and, with the `hotplug` feature, for `GuestMemoryAtomic<M>`,
/// where `M` is guest-physical memory. Behind an IOMMU, use `DmaMemory` from the `vtd` crate.
pub trait RequestMemory {
    /// The memory as the device addresses it.
    type Memory: GuestMemory;

    /// One request's view of the memory. Host addresses that are obtained from the view must stay
    /// valid until it is released, even if it is moved, or if the memory map changes.
    type Pinned: Deref<Target = Self::Memory>;

    /// Returns a view of the current memory map.
    fn pin(&self) -> Self::Pinned;

    /// Marks the pages that the request may have written as dirty, and drops the view `pinned`.
    /// `writable` lists the request's device-writable buffers.
    fn release(&self, pinned: Self::Pinned, writable: &[Segment]);
}

impl<M: GuestMemoryBackend> RequestMemory for Arc<M> {
    type Memory = M;
    type Pinned = Self;

    fn pin(&self) -> Self {
        Self::clone(self)
    }

    fn release(&self, _: Self, writable: &[Segment]) {
        mark_dirty(&**self, writable);
    }
}

#[cfg(feature = "hotplug")]
impl<M: GuestMemoryBackend> RequestMemory for vm_memory::GuestMemoryAtomic<M> {
    type Memory = M;
    type Pinned = Arc<M>;

    fn pin(&self) -> Arc<M> {
        vm_memory::GuestAddressSpace::memory(self).into_inner()
    }

    /// Marks the current map, because a migration no longer reads the bitmaps of an earlier one.
    fn release(&self, _: Arc<M>, writable: &[Segment]) {
        mark_dirty(&*vm_memory::GuestAddressSpace::memory(self), writable);
    }
}

/// Marks the parts of `buffers` that are in `memory` as dirty.
pub(crate) fn mark_dirty<M: GuestMemoryBackend>(memory: &M, buffers: &[Segment]) {
    if size_of::<<M::R as GuestMemoryRegion>::B>() == 0 {
        return;
    }
    for region in memory.iter() {
        let (base, length) = (region.start_addr().0, region.len());
        for buffer in buffers {
            let end = buffer.address.0 + u64::from(buffer.length);
            let [start, end] =
                [buffer.address.0, end].map(|at| at.saturating_sub(base).min(length));
            if let (Ok(offset), Ok(bytes @ 1..)) = (start.try_into(), (end - start).try_into()) {
                region.bitmap().mark_dirty(offset, bytes);
            }
        }
    }
}
