//! The deprecated `DeviceView`, which implements vm-memory's `Iommu` trait.
// On the struct itself, this attribute would hide its auto traits from the semver check.
#![doc(hidden)]

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};

use vm_memory::iommu::{Error, Iotlb, IotlbIterator, IovaRange};
use vm_memory::{GuestAddress, GuestMemory, Iommu, Permissions};

use crate::dma::{PAGES_MAX, access_kind, for_each_page, mark_dirty};
use crate::ids::{Pasid, SourceId};
use crate::requesters::in_flight::Ticket;
use crate::requesters::{Requester, thread_slot};
use crate::unit::Unit;

#[deprecated(since = "0.1.1", note = "`DmaMemory` states its limit")]
pub const PIECES_MAX: usize = PAGES_MAX;

/// Translates one device's accesses for an `IommuMemory`. Each access locks the unit and allocates.
/// After the device has performed DMA, the caller must handle the unit's
/// [events](Unit::next_event).
#[deprecated(since = "0.1.1", note = "use `SharedUnit::dma_memory`")]
pub struct DeviceView<M> {
    unit: Arc<Mutex<Unit>>,
    memory: M,
    source_id: SourceId,
    pasid: Option<Pasid>,
}

impl<M> DeviceView<M> {
    /// Creates a view for the device `source_id`. The IOMMU reads its tables from `memory`.
    pub fn new(unit: Arc<Mutex<Unit>>, memory: M, source_id: SourceId) -> Self {
        Self {
            unit,
            memory,
            source_id,
            pasid: None,
        }
    }

    /// Makes all requests through this view carry `pasid`.
    #[must_use]
    pub fn with_pasid(self, pasid: Pasid) -> Self {
        Self {
            pasid: Some(pasid),
            ..self
        }
    }
}

impl<M> fmt::Debug for DeviceView<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeviceView")
            .field("source_id", &self.source_id)
            .field("pasid", &self.pasid)
            .finish_non_exhaustive()
    }
}

impl<M: GuestMemory + Send + Sync> Iommu for DeviceView<M> {
    type IotlbGuard<'a>
        = ViewGuard<'a, M>
    where
        M: 'a;

    /// An access with [`Permissions::No`] is translated as a read.
    fn translate(
        &self,
        iova: GuestAddress,
        length: usize,
        access: Permissions,
    ) -> Result<IotlbIterator<ViewGuard<'_, M>>, Error> {
        let range = IovaRange { base: iova, length };
        let (mut pieces, mut at) = (Iotlb::new(), iova);
        let mut unit = self.unit.lock().unwrap_or_else(PoisonError::into_inner);
        let requester = unit.requesters.attach(self.source_id, self.pasid);
        let translate = |iova| unit.fill(&self.memory, &requester, iova, access_kind(access));
        for_each_page(range.clone(), translate, |address, bytes| {
            let mapped = pieces.set_mapping(at, GuestAddress(address), bytes, access);
            at.0 += bytes as u64;
            mapped.is_ok()
        })?;
        // The access can begin after its translation, because the unit is still locked.
        let in_flight = &requester.in_flight;
        let ticket = in_flight.begin(thread_slot(), iova.0, length as u64, access.has_write());
        drop(unit);
        let guard = ViewGuard {
            view: self,
            requester,
            ticket,
            pieces,
            range: range.clone(),
        };
        Iotlb::lookup(guard, iova, length, access).map_err(|fails| Error::CannotResolve {
            iova_range: range,
            reason: format!("{} pieces are missing", fails.misses.len()),
        })
    }
}

/// Holds the translations for a DMA access. The access ends when the guard is dropped.
#[derive(Debug)]
pub struct ViewGuard<'a, M: GuestMemory> {
    view: &'a DeviceView<M>,
    requester: Arc<Requester>,
    ticket: Ticket,
    pieces: Iotlb,
    range: IovaRange,
}

impl<M: GuestMemory> Deref for ViewGuard<'_, M> {
    type Target = Iotlb;

    fn deref(&self) -> &Iotlb {
        &self.pieces
    }
}

impl<M: GuestMemory> Drop for ViewGuard<'_, M> {
    fn drop(&mut self) {
        let DeviceView { unit, memory, .. } = self.view;
        // `IommuMemory` tracks dirty pages by IOVA, so mark the guest-physical pages here. For a
        // read access the lookup fails, and nothing is marked.
        let IovaRange { base, length } = self.range;
        let written = Iotlb::lookup(&self.pieces, base, length, Permissions::Write);
        for piece in written.into_iter().flatten() {
            mark_dirty(memory, piece.base.0, piece.length as u64);
        }
        if self.requester.in_flight.end(self.ticket).is_some() {
            unit.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .process(memory);
        }
    }
}
