//! The view of a device's memory that an asynchronous virtio request keeps while it is in flight.

use virtqueue::{RequestMemory, Segment};
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::{GuestAddress, GuestMemory, GuestMemoryResult, Permissions};

use super::bus_memory::{BusMemory, LoggedRam, Slices};
use crate::memory::Ram;

#[cfg(feature = "iommu")]
type PinnedDma = vtd::PinnedDma<LoggedRam>;
#[cfg(not(feature = "iommu"))]
type PinnedDma = LoggedRam;

/// One request's view of a [`BusMemory`]. Behind the IOMMU, it holds back the invalidation of the
/// request's buffers.
#[derive(Debug)]
pub struct PinnedBusMemory {
    physical: LoggedRam,
    translated: Option<Box<PinnedDma>>,
}

impl RequestMemory for BusMemory {
    type Memory = PinnedBusMemory;
    type Pinned = Box<PinnedBusMemory>;

    fn pin(&self) -> Self::Pinned {
        Box::new(PinnedBusMemory {
            physical: self.physical.clone(),
            #[cfg(feature = "iommu")]
            translated: self.translated.as_ref().map(RequestMemory::pin),
            #[cfg(not(feature = "iommu"))]
            translated: None,
        })
    }

    /// Logs the writes again, because a vCPU may have translated code from these pages since they
    /// were resolved. A translated view does that itself when it is dropped.
    fn release(&self, pinned: Self::Pinned, writable: &[Segment]) {
        if pinned.translated.is_none() {
            for buffer in writable {
                self.log_write(buffer.address.0, buffer.length.into());
            }
        }
    }
}

impl GuestMemory for PinnedBusMemory {
    type PhysicalMemory = Ram;
    type Bitmap = ();

    fn check_range(&self, start: GuestAddress, count: usize, access: Permissions) -> bool {
        match &self.translated {
            Some(translated) => translated.check_range(start, count, access),
            None => self.physical.check_range(start, count, access),
        }
    }

    fn get_slices<'a>(
        &'a self,
        start: GuestAddress,
        count: usize,
        access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, ()>> {
        Ok(match &self.translated {
            Some(translated) => Slices::Translated(translated.get_slices(start, count, access)?),
            None => Slices::Physical(self.physical.get_slices(start, count, access)?),
        })
    }
}
