//! Guest memory of `vm-memory`, whose regions are looked up on every access.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use vm_memory::bitmap::{BS, BitmapSlice};
use vm_memory::{
    Bytes, GuestAddress, GuestMemory, GuestMemoryBackend, GuestMemoryRegion, GuestRegionCollection,
    MemoryRegionAddress, Permissions, VolatileMemory, VolatileSlice,
};

use crate::{Exchange, Gpa, PhysicalMemory, TableMemory, Unbacked, WritableMemory};

/// Adapts any [`GuestMemory`] to this crate's traits by looking up the region on every access.
///
/// Slower than [`PinnedMemory`](crate::PinnedMemory), but supports memory hotplug and IOMMUs.
#[derive(Clone, Copy, Debug)]
pub struct SearchedMemory<'m, M: ?Sized>(pub &'m M);

impl<'m, M: GuestMemory + ?Sized> SearchedMemory<'m, M> {
    fn slice(
        &self,
        at: Gpa,
        size: usize,
    ) -> Result<VolatileSlice<'m, BS<'m, M::Bitmap>>, Unbacked> {
        let slices = self
            .0
            .get_slices(GuestAddress(at.0), size, Permissions::ReadWrite);
        slices
            .ok()
            .and_then(|mut slices| slices.next()?.ok())
            .ok_or(Unbacked)
    }
}

impl<M: GuestMemory + ?Sized> TableMemory for SearchedMemory<'_, M> {
    type Error = Unbacked;

    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        let entry = self.0.load(GuestAddress(at.0), Ordering::Relaxed);
        entry.map(u32::from_le).map_err(|_| Unbacked)
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        let entry = self.0.load(GuestAddress(at.0), Ordering::Relaxed);
        entry.map(u64::from_le).map_err(|_| Unbacked)
    }

    fn compare_exchange_u32(&self, at: Gpa, current: u32, new: u32) -> Exchange<u32, Unbacked> {
        compare_exchange_u32(&self.slice(at, size_of::<u32>())?, 0, current, new)
    }

    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> Exchange<u64, Unbacked> {
        compare_exchange_u64(&self.slice(at, size_of::<u64>())?, 0, current, new)
    }
}

impl<M: GuestMemory + ?Sized> PhysicalMemory for SearchedMemory<'_, M> {
    type Error = Unbacked;

    fn read_physical(&self, at: Gpa, bytes: &mut [u8]) -> Result<(), Unbacked> {
        let read = self.0.read_slice(bytes, GuestAddress(at.0));
        read.map_err(|_| Unbacked)
    }
}

impl<M: GuestMemory + ?Sized> WritableMemory for SearchedMemory<'_, M> {
    fn write_physical(&self, at: Gpa, bytes: &[u8]) -> Result<(), Unbacked> {
        let written = self.0.write_slice(bytes, GuestAddress(at.0));
        written.map_err(|_| Unbacked)
    }
}

/// This includes `GuestMemoryMmap`.
impl<R: GuestMemoryRegion> PhysicalMemory for GuestRegionCollection<R> {
    type Error = Unbacked;

    #[inline(always)]
    fn read_physical(&self, at: Gpa, bytes: &mut [u8]) -> Result<(), Unbacked> {
        // Most reads are those of one entry, which is loaded in line and in one access.
        if let Ok(bytes) = <&mut [u8; 8]>::try_from(&mut *bytes)
            && let Some(entry) = load_aligned(self, at)
        {
            *bytes = entry.to_ne_bytes();
            return Ok(());
        }
        copy_from(self, at, bytes)
    }
}

#[inline(always)]
fn load_aligned<R: GuestMemoryRegion>(memory: &GuestRegionCollection<R>, at: Gpa) -> Option<u64> {
    let region = memory.find_region(GuestAddress(at.0))?;
    let offset = MemoryRegionAddress(at.0 - region.start_addr().0);
    let slice = region.get_slice(offset, size_of::<u64>()).ok()?;
    let entry: &AtomicU64 = slice.get_atomic_ref(0).ok()?;
    Some(entry.load(Ordering::Relaxed))
}

#[inline(never)]
fn copy_from<R: GuestMemoryRegion>(
    memory: &GuestRegionCollection<R>,
    at: Gpa,
    bytes: &mut [u8],
) -> Result<(), Unbacked> {
    if let Ok(slice) = memory.get_slice(GuestAddress(at.0), bytes.len()) {
        slice.copy_to(bytes);
        return Ok(());
    }
    // The bytes may span adjacent regions.
    SearchedMemory(memory).read_physical(at, bytes)
}

impl<R: GuestMemoryRegion> WritableMemory for GuestRegionCollection<R> {
    fn write_physical(&self, at: Gpa, bytes: &[u8]) -> Result<(), Unbacked> {
        SearchedMemory(self).write_physical(at, bytes)
    }
}

/// Atomically updates the entry at byte `offset` of `slice`, and marks it in the dirty bitmap.
pub(crate) fn compare_exchange_u32<B: BitmapSlice>(
    slice: &VolatileSlice<'_, B>,
    offset: usize,
    current: u32,
    new: u32,
) -> Exchange<u32, Unbacked> {
    let entry: &AtomicU32 = slice.get_atomic_ref(offset).map_err(|_| Unbacked)?;
    let current = current.to_le();
    let new = new.to_le();
    let exchanged = entry.compare_exchange(current, new, Ordering::AcqRel, Ordering::Relaxed);
    if exchanged.is_ok() {
        slice.bitmap().mark_dirty(offset, size_of::<u32>());
    }
    Ok(exchanged.map(u32::from_le).map_err(u32::from_le))
}

/// Atomically updates the entry at byte `offset` of `slice`, and marks it in the dirty bitmap.
pub(crate) fn compare_exchange_u64<B: BitmapSlice>(
    slice: &VolatileSlice<'_, B>,
    offset: usize,
    current: u64,
    new: u64,
) -> Exchange<u64, Unbacked> {
    let entry: &AtomicU64 = slice.get_atomic_ref(offset).map_err(|_| Unbacked)?;
    let current = current.to_le();
    let new = new.to_le();
    let exchanged = entry.compare_exchange(current, new, Ordering::AcqRel, Ordering::Relaxed);
    if exchanged.is_ok() {
        slice.bitmap().mark_dirty(offset, size_of::<u64>());
    }
    Ok(exchanged.map(u64::from_le).map_err(u64::from_le))
}
