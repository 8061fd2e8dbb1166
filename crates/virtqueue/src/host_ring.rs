//! A ring that resolves its three areas to host pointers once, at creation.

use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering, fence};

use vm_memory::bitmap::Bitmap;
use vm_memory::{
    AtomicInteger, GuestAddress, GuestMemoryBackend, GuestMemoryRegion, VolatileMemory,
};

use crate::config::{ActiveConfig, Area, ConfigError, Layout};
use crate::descriptor::RawDescriptor;
use crate::guest_ring::{read_table, write_table};
use crate::{Fault, Ring};

/// A ring that is accessed directly through the host's mapping of guest memory.
///
/// Each area must be in one region. If the memory has a dirty bitmap, every store updates it. The
/// handle keeps the mappings alive: a region that is unplugged later stays mapped until the ring is
/// dropped.
#[derive(Debug)]
pub struct HostRing<H: MemoryHandle> {
    memory: H,
    /// Guest-physical addresses of the areas.
    areas: [u64; 3],
    descriptors: AtomicSlice<AtomicU64>,
    // The driver and device areas each have a 16-bit and a 32-bit view of the same bytes. A view
    // may be left empty if the ring layout does not use it.
    driver_u16: AtomicSlice<AtomicU16>,
    driver_u32: AtomicSlice<AtomicU32>,
    device_u16: AtomicSlice<AtomicU16>,
    device_u32: AtomicSlice<AtomicU32>,
}

impl<H: MemoryHandle> HostRing<H> {
    /// Looks up the areas of `config` in `memory`.
    ///
    /// # Errors
    ///
    /// Fails if an area is not in one region, or if the host's mapping of it is not aligned.
    pub fn new(config: &ActiveConfig, memory: H) -> Result<Self, ConfigError> {
        let backend = memory.backend();
        // The available ring of a split queue may be aligned to only two bytes.
        let (driver_u16, driver_u32) = match config.config().layout {
            Layout::Split => (
                AtomicSlice::new(config, Area::Driver, backend)?,
                AtomicSlice::EMPTY,
            ),
            Layout::Packed => (
                AtomicSlice::EMPTY,
                AtomicSlice::new(config, Area::Driver, backend)?,
            ),
        };
        Ok(Self {
            descriptors: AtomicSlice::new(config, Area::Descriptors, backend)?,
            driver_u16,
            driver_u32,
            device_u16: AtomicSlice::new(config, Area::Device, backend)?,
            device_u32: AtomicSlice::new(config, Area::Device, backend)?,
            areas: Area::ALL.map(|area| config.address(area)),
            memory,
        })
    }

    /// Returns the memory that contains the ring.
    pub fn memory(&self) -> &H {
        &self.memory
    }

    /// Marks `count` elements of type `T` in the dirty bitmap. Compiled out if there is no bitmap.
    #[inline(always)]
    fn mark_dirty<T>(&self, area: Area, index: usize, count: usize) {
        if size_of::<<<H::Backend as GuestMemoryBackend>::R as GuestMemoryRegion>::B>() != 0 {
            let at = self.areas[area as usize] + (index * size_of::<T>()) as u64;
            // A new memory map may have new bitmaps, and a migration reads only those.
            self.memory.present(|memory| {
                if let Some((region, at)) = memory.to_region_addr(GuestAddress(at)) {
                    let at = usize::try_from(at.0).unwrap_or(usize::MAX);
                    region.bitmap().mark_dirty(at, count * size_of::<T>());
                }
            });
        }
    }

    #[inline(always)]
    fn u16_at(&self, area: Area, index: usize) -> Result<&AtomicU16, Fault> {
        let words = match area {
            Area::Descriptors => &AtomicSlice::EMPTY,
            Area::Driver => &self.driver_u16,
            Area::Device => &self.device_u16,
        };
        words.at(area, index)
    }

    #[inline(always)]
    fn u32_at(&self, area: Area, index: usize) -> Result<&AtomicU32, Fault> {
        let words = match area {
            Area::Descriptors => &AtomicSlice::EMPTY,
            Area::Driver => &self.driver_u32,
            Area::Device => &self.device_u32,
        };
        words.at(area, index)
    }

    #[inline(always)]
    fn u64_at(&self, area: Area, index: usize) -> Result<&AtomicU64, Fault> {
        let words = match area {
            Area::Descriptors => &self.descriptors,
            Area::Driver | Area::Device => &AtomicSlice::EMPTY,
        };
        words.at(area, index)
    }
}

impl<H: MemoryHandle> Ring for HostRing<H> {
    #[inline(always)]
    fn load_u16(&self, area: Area, index: usize, order: Ordering) -> Result<u16, Fault> {
        Ok(u16::from_le(self.u16_at(area, index)?.load(order)))
    }

    #[inline(always)]
    fn load_u32(&self, area: Area, index: usize, order: Ordering) -> Result<u32, Fault> {
        Ok(u32::from_le(self.u32_at(area, index)?.load(order)))
    }

    #[inline(always)]
    fn load_u64(&self, area: Area, index: usize, order: Ordering) -> Result<u64, Fault> {
        Ok(u64::from_le(self.u64_at(area, index)?.load(order)))
    }

    #[inline(always)]
    fn store_u16(
        &self,
        area: Area,
        index: usize,
        value: u16,
        order: Ordering,
    ) -> Result<(), Fault> {
        self.u16_at(area, index)?.store(value.to_le(), order);
        self.mark_dirty::<u16>(area, index, 1);
        Ok(())
    }

    #[inline(always)]
    fn store_u32(
        &self,
        area: Area,
        index: usize,
        value: u32,
        order: Ordering,
    ) -> Result<(), Fault> {
        self.u32_at(area, index)?.store(value.to_le(), order);
        self.mark_dirty::<u32>(area, index, 1);
        Ok(())
    }

    #[inline(always)]
    fn store_u64(
        &self,
        area: Area,
        index: usize,
        value: u64,
        order: Ordering,
    ) -> Result<(), Fault> {
        self.u64_at(area, index)?.store(value.to_le(), order);
        self.mark_dirty::<u64>(area, index, 1);
        Ok(())
    }

    #[inline(always)]
    fn load_descriptor(&self, index: u16) -> Result<RawDescriptor, Fault> {
        let at = 2 * usize::from(index);
        let words = self.descriptors.pair_at(Area::Descriptors, at)?;
        Ok([&words[0], &words[1]].map(|word| u64::from_le(word.load(Ordering::Relaxed))))
    }

    #[inline(always)]
    fn store_u32_pair(&self, area: Area, index: usize, values: [u32; 2]) -> Result<(), Fault> {
        let words = match area {
            Area::Descriptors => &AtomicSlice::EMPTY,
            Area::Driver => &self.driver_u32,
            Area::Device => &self.device_u32,
        };
        let words = words.pair_at(area, index)?;
        words[0].store(values[0].to_le(), Ordering::Relaxed);
        words[1].store(values[1].to_le(), Ordering::Relaxed);
        self.mark_dirty::<u32>(area, index, 2);
        Ok(())
    }

    #[inline(always)]
    fn fence(&self) -> Result<(), Fault> {
        fence(Ordering::SeqCst);
        Ok(())
    }

    fn read_table(&self, table: u64, into: &mut [RawDescriptor]) -> Result<(), Fault> {
        self.memory
            .present(|memory| read_table(memory, table, into))
    }

    fn write_table(&self, table: u64, from: &[RawDescriptor]) -> Result<(), Fault> {
        self.memory
            .present(|memory| write_table(memory, table, from))
    }
}

/// A handle that keeps guest memory alive and at a fixed address. Implemented for `&M`, `Arc<M>`
/// and, with the `hotplug` feature, `PluggableMemory`.
pub trait MemoryHandle: sealed::Sealed {
    /// The type of the memory.
    type Backend: GuestMemoryBackend;

    /// Returns the memory map as it was when the ring was created.
    fn backend(&self) -> &Self::Backend;

    /// Calls `f` with the current memory map. This is needed for the dirty bitmap, and for indirect
    /// tables, which may be in memory that was hotplugged after the ring was created.
    fn present<T>(&self, f: impl FnOnce(&Self::Backend) -> T) -> T {
        f(self.backend())
    }
}

impl<M: GuestMemoryBackend> MemoryHandle for &M {
    type Backend = M;

    fn backend(&self) -> &M {
        self
    }
}

impl<M: GuestMemoryBackend> MemoryHandle for Arc<M> {
    type Backend = M;

    fn backend(&self) -> &M {
        self
    }
}

/// A [`MemoryHandle`] for guest memory that supports hotplug.
#[cfg(feature = "hotplug")]
#[derive(Debug)]
pub struct PluggableMemory<M: GuestMemoryBackend> {
    first: Arc<M>,
    present: vm_memory::GuestMemoryAtomic<M>,
}

#[cfg(feature = "hotplug")]
impl<M: GuestMemoryBackend> PluggableMemory<M> {
    /// Creates a handle to `space` that also sees regions hotplugged later.
    pub fn new(space: vm_memory::GuestMemoryAtomic<M>) -> Self {
        Self {
            first: vm_memory::GuestAddressSpace::memory(&space).into_inner(),
            present: space,
        }
    }
}

#[cfg(feature = "hotplug")]
impl<M: GuestMemoryBackend> MemoryHandle for PluggableMemory<M> {
    type Backend = M;

    fn backend(&self) -> &M {
        &self.first
    }

    fn present<T>(&self, f: impl FnOnce(&M) -> T) -> T {
        f(&vm_memory::GuestAddressSpace::memory(&self.present))
    }
}

mod sealed {
    /// `HostRing` relies on the handle's memory remaining valid for as long as the handle exists.
    #[expect(unnameable_types, reason = "the trait is sealed")]
    pub trait Sealed {}
    impl<M> Sealed for &M {}
    impl<M> Sealed for std::sync::Arc<M> {}
    #[cfg(feature = "hotplug")]
    impl<M: vm_memory::GuestMemoryBackend> Sealed for super::PluggableMemory<M> {}
}

/// An array of atomics in the host's mapping of guest memory. Private to this file: it is only used
/// as a field of a [`HostRing`], whose handle outlives every reference returned by
/// [`words`](Self::words).
#[derive(Debug)]
struct AtomicSlice<A>(NonNull<[A]>);

impl<A: AtomicInteger> AtomicSlice<A> {
    const EMPTY: Self = Self(NonNull::slice_from_raw_parts(NonNull::dangling(), 0));

    fn new<M>(config: &ActiveConfig, area: Area, memory: &M) -> Result<Self, ConfigError>
    where
        M: GuestMemoryBackend,
    {
        let address = config.address(area);
        let slice = memory
            .get_slice(GuestAddress(address), config.length(area))
            .map_err(|_| ConfigError::NotInMemory { area, address })?;
        // Check the alignment of the host address. `activate` has already checked the guest
        // address.
        let first = slice.get_atomic_ref::<A>(0);
        let first = first.map_err(|_| ConfigError::Misaligned {
            area,
            address,
            alignment: config.alignment(area),
        })?;
        let count = slice.len() / size_of::<A>();
        // Take the pointer from the slice: one derived from `first` would only be valid for one
        // element.
        debug_assert_eq!(std::ptr::from_ref(first).cast(), slice.ptr_guard().as_ptr());
        let start = NonNull::new(slice.ptr_guard_mut().as_ptr().cast::<A>());
        let start = start.ok_or(ConfigError::NotInMemory { area, address })?;
        Ok(Self(NonNull::slice_from_raw_parts(start, count)))
    }

    #[inline(always)]
    fn at(&self, area: Area, index: usize) -> Result<&A, Fault> {
        let word = self.words().get(index);
        word.ok_or(Fault::Ring { area, index })
    }

    /// Returns two consecutive elements with a single bounds check.
    #[inline(always)]
    fn pair_at(&self, area: Area, index: usize) -> Result<&[A; 2], Fault> {
        let words = self.words().get(index..index.wrapping_add(2));
        let words = words.and_then(<[A]>::first_chunk);
        words.ok_or(Fault::Ring { area, index })
    }

    #[inline(always)]
    fn words(&self) -> &[A] {
        // SAFETY: `new` took start and length from a slice of guest memory and checked the
        // alignment of `A`, for which every bit pattern is valid. The mapping remains valid: the
        // `HostRing` holds a `MemoryHandle`, which is a shared borrow of the memory or a clone of
        // its `Arc`, so the memory cannot be moved or dropped. An empty slice may dangle. Shared
        // access is sound because `A` is an atomic, and other writers are the guest or also use
        // atomics.
        unsafe { self.0.as_ref() }
    }
}

// SAFETY: an `AtomicSlice` acts as a shared reference to atomics, which are `Sync`. The memory
// handle in the same `HostRing` keeps them alive, and the ring is `Send` only if that handle is.
unsafe impl<A: Sync> Send for AtomicSlice<A> {}

// SAFETY: `&AtomicSlice` only provides `&A`, and `A` is `Sync`. The ring's handle keeps the memory
// alive.
unsafe impl<A: Sync> Sync for AtomicSlice<A> {}
