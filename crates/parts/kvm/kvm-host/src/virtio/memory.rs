//! Guest memory whose slices keep their own pages mapped.
//!
//! The IOMMU holds back the invalidation of a range while the iterator of its slices exists. A
//! device may keep slices for longer, for example in `IoVecs` for `preadv`. So each slice shares
//! the ownership of its iterator, through the only member that a slice lets us choose: its bitmap.
//! A range that the device no longer uses delays nothing, even during the same call of `serve`.

use std::cell::RefCell;
use std::fmt;
use std::iter::FusedIterator;
use std::marker::PhantomData;
use std::rc::Rc;

use vm_memory::bitmap::{BS, Bitmap, BitmapSlice, WithBitmapSlice};
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::{GuestAddress, GuestMemory, GuestMemoryResult, Permissions, VolatileSlice};

/// A view of `M` in which an access lasts until its last slice is dropped.
pub(super) struct PinningMemory<'m, M>(pub(super) &'m M);

type Access<'m, B> = Rc<RefCell<dyn Iterator<Item = GuestMemoryResult<VolatileSlice<'m, B>>> + 'm>>;

/// A slice's part of the dirty bitmap, together with the access to which the slice belongs.
#[derive(Clone)]
pub(super) struct PinnedBitmap<'m, B> {
    bitmap: B,
    access: Access<'m, B>,
}

struct Slices<'m, 'a, B> {
    access: Access<'m, B>,
    lifetime: PhantomData<&'a ()>,
}

impl<'m, M: GuestMemory> GuestMemory for PinningMemory<'m, M> {
    type PhysicalMemory = M::PhysicalMemory;
    type Bitmap = PinnedBitmap<'m, BS<'m, M::Bitmap>>;

    fn check_range(&self, address: GuestAddress, length: usize, access: Permissions) -> bool {
        self.0.check_range(address, length, access)
    }

    fn get_slices<'a>(
        &'a self,
        address: GuestAddress,
        length: usize,
        access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, BS<'a, Self::Bitmap>>> {
        let memory: &'m M = self.0;
        Ok(Slices {
            access: Rc::new(RefCell::new(memory.get_slices(address, length, access)?)),
            lifetime: PhantomData,
        })
    }

    fn physical_memory(&self) -> Option<&Self::PhysicalMemory> {
        self.0.physical_memory()
    }
}

impl<'m: 'a, 'a, B: BitmapSlice> Iterator for Slices<'m, 'a, B> {
    type Item = GuestMemoryResult<VolatileSlice<'a, PinnedBitmap<'m, B>>>;

    #[expect(unsafe_code, reason = "no safe function replaces a slice's bitmap")]
    fn next(&mut self) -> Option<Self::Item> {
        let slice = self.access.borrow_mut().next()?;
        Some(slice.map(|slice| {
            let bitmap = PinnedBitmap {
                bitmap: slice.bitmap().clone(),
                access: Rc::clone(&self.access),
            };
            let address = slice.ptr_guard_mut().as_ptr();
            // SAFETY: The new slice has the range of `slice`, and a lifetime that is no longer. The
            // pointer outlives its guard, because a VM's `Ram` is mapped permanently.
            unsafe { VolatileSlice::with_bitmap(address, slice.len(), bitmap, None) }
        }))
    }
}

impl<'m: 'a, 'a, B: BitmapSlice> FusedIterator for Slices<'m, 'a, B> {}

impl<'m: 'a, 'a, B: BitmapSlice> GuestMemorySliceIterator<'a, PinnedBitmap<'m, B>>
    for Slices<'m, 'a, B>
{
}

impl<B: BitmapSlice> WithBitmapSlice<'_> for PinnedBitmap<'_, B> {
    type S = Self;
}

impl<B: BitmapSlice> BitmapSlice for PinnedBitmap<'_, B> {}

impl<B: BitmapSlice> Bitmap for PinnedBitmap<'_, B> {
    fn mark_dirty(&self, offset: usize, length: usize) {
        self.bitmap.mark_dirty(offset, length);
    }

    fn dirty_at(&self, offset: usize) -> bool {
        self.bitmap.dirty_at(offset)
    }

    fn slice_at(&self, offset: usize) -> Self {
        Self {
            bitmap: self.bitmap.slice_at(offset),
            access: Rc::clone(&self.access),
        }
    }
}

impl<B: fmt::Debug> fmt::Debug for PinnedBitmap<'_, B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bitmap.fmt(f)
    }
}
