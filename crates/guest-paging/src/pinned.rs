//! Guest memory whose host mappings are looked up once.
#![expect(
    clippy::cast_possible_truncation,
    reason = "the assertion below: usize is 64 bits wide"
)]

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use vm_memory::bitmap::{BitmapSlice, WithBitmapSlice};
use vm_memory::{
    Address, AtomicInteger, GuestMemoryBackend, GuestMemoryError, GuestMemoryRegion,
    VolatileMemory, VolatileSlice,
};

use crate::Gpa;
use crate::memory::{Exchange, RegionHint, TableMemory, Unbacked};
use crate::searched::{compare_exchange_u32, compare_exchange_u64};

const _: () = assert!(usize::BITS >= u64::BITS);

/// A view of guest memory that caches the host mapping of each region.
///
/// Two regions can be read without a search: the region at address 0 and the preferred region. The
/// preferred region defaults to the largest remaining region, and can be changed with
/// [`prefer`](Self::prefer).
///
/// The view borrows the memory, which keeps the mappings alive. Regions that are added later are
/// not visible. Each vCPU thread should create its own view.
///
/// See [`x86::Context`](crate::x86::Context) for an example.
#[derive(Clone, Debug)]
pub struct PinnedMemory<'m, B = ()> {
    /// The region at address 0, or an empty slice. It is tried first because a guest address can
    /// index it without subtracting a base.
    low_memory: VolatileSlice<'m, B>,
    /// The region to try second, before searching `regions`.
    preferred: PinnedRegion<'m, B>,
    /// All regions, in ascending order.
    regions: Vec<PinnedRegion<'m, B>>,
}

/// One contiguous piece of guest memory.
#[derive(Clone, Debug)]
pub struct PinnedRegion<'m, B = ()> {
    base: Gpa,
    slice: VolatileSlice<'m, B>,
}

/// Why a guest memory cannot be pinned.
#[derive(Debug, thiserror::Error)]
pub enum PinError {
    /// The memory has no regions.
    #[error("guest memory has no region")]
    Empty,
    /// The host cannot address the region as one slice.
    #[error("region at {base} has no host mapping")]
    Unmapped {
        /// Start address of the region.
        base: Gpa,
        /// The underlying memory error.
        source: GuestMemoryError,
    },
    /// The region's guest address, host address or length is not a multiple of 8, so entries in it
    /// would be misaligned.
    #[error("region at {base} is not aligned to 8 bytes")]
    Misaligned {
        /// Start address of the region.
        base: Gpa,
    },
}

impl<'m, B: BitmapSlice> PinnedMemory<'m, B> {
    /// Looks up the host mapping of every region of `memory`.
    ///
    /// # Errors
    ///
    /// Fails if the memory has no regions, or if a region is not mapped or not aligned to 8 bytes.
    pub fn new<M>(memory: &'m M) -> Result<Self, PinError>
    where
        M: GuestMemoryBackend + ?Sized,
        M::R: GuestMemoryRegion<B: WithBitmapSlice<'m, S = B>>,
    {
        let mut regions = Vec::new();
        for region in memory.iter() {
            regions.push(PinnedRegion::new(region)?);
        }
        regions.sort_by_key(|region| region.base);
        let first: &PinnedRegion<'m, B> = regions.first().ok_or(PinError::Empty)?;
        let low_memory = first.slice.clone();
        let low_memory = if first.base.0 == 0 {
            low_memory
        } else {
            low_memory.subslice(0, 0).unwrap_or(low_memory)
        };
        let others = regions.iter().filter(|region| region.base.0 != 0);
        let largest = others.max_by_key(|region| region.len()).unwrap_or(first);
        Ok(Self {
            low_memory,
            preferred: largest.clone(),
            regions,
        })
    }

    /// Prefers the region that contains `gpa`, so that loads try it right after the region at
    /// address 0. The address in CR3 is a good choice, because page tables tend to be close
    /// together. Does nothing if no region contains `gpa`.
    pub fn prefer(&mut self, gpa: Gpa) {
        let Some(region) = self.region(gpa).cloned() else {
            return;
        };
        if region.base.0 != 0 {
            self.preferred = region;
        }
    }

    /// Returns the regions in ascending order.
    pub fn regions(&self) -> &[PinnedRegion<'m, B>] {
        &self.regions
    }

    /// Returns the region that contains the byte at `gpa`.
    #[inline]
    pub fn region(&self, gpa: Gpa) -> Option<&PinnedRegion<'m, B>> {
        if self.preferred.contains(gpa) {
            Some(&self.preferred)
        } else {
            self.search(gpa)
        }
    }

    /// Loads the entry at `at`.
    #[inline(always)]
    fn load<A: AtomicEntry>(&self, at: Gpa) -> Option<A::V> {
        let low_memory = load::<A, B>(&self.low_memory, at.0);
        let preferred = low_memory.or_else(|| self.preferred.load::<A>(at));
        preferred.or_else(|| self.search(at)?.load::<A>(at))
    }

    /// Loads the entry at byte `offset` of `table`, if it is in the selected region.
    #[inline(always)]
    fn peek<A: AtomicEntry>(&self, hint: RegionHint, table: Gpa, offset: u64) -> Option<A::V> {
        match hint {
            RegionHint::First => peek::<A, B>(&self.low_memory, table.0, offset),
            RegionHint::Second => peek::<A, B>(
                &self.preferred.slice,
                self.preferred.wrapping_offset(table),
                offset,
            ),
        }
    }

    #[cold]
    #[inline(never)]
    fn search(&self, gpa: Gpa) -> Option<&PinnedRegion<'m, B>> {
        let after = self.regions.partition_point(|region| region.base <= gpa);
        let region = &self.regions[after.checked_sub(1)?];
        region.contains(gpa).then_some(region)
    }
}

impl<'m, B: BitmapSlice> PinnedRegion<'m, B> {
    fn new<R>(region: &'m R) -> Result<Self, PinError>
    where
        R: GuestMemoryRegion<B: WithBitmapSlice<'m, S = B>>,
    {
        let base = Gpa(region.start_addr().raw_value());
        let slice = region.as_volatile_slice();
        let slice = slice.map_err(|source| PinError::Unmapped { base, source })?;
        let aligned = base.0.is_multiple_of(8)
            && slice.len().is_multiple_of(8)
            && slice.get_atomic_ref::<AtomicU64>(0).is_ok();
        if aligned {
            Ok(Self { base, slice })
        } else {
            Err(PinError::Misaligned { base })
        }
    }

    /// Returns the start address of the region.
    pub fn base(&self) -> Gpa {
        self.base
    }

    /// Returns the length in bytes, which is never 0.
    #[expect(clippy::len_without_is_empty, reason = "a region is never empty")]
    pub fn len(&self) -> u64 {
        self.slice.len() as u64
    }

    /// Returns the host mapping. Offset 0 corresponds to [`base`](Self::base).
    pub fn slice(&self) -> &VolatileSlice<'m, B> {
        &self.slice
    }

    /// Returns whether the region contains the byte at `gpa`.
    #[inline]
    pub(crate) fn contains(&self, gpa: Gpa) -> bool {
        self.wrapping_offset(gpa) < self.len()
    }

    /// Loads the entry at `at`, if it is in the region.
    #[inline(always)]
    fn load<A: AtomicEntry>(&self, at: Gpa) -> Option<A::V> {
        load::<A, B>(&self.slice, self.wrapping_offset(at))
    }

    /// An address below the region wraps to a huge offset, which fails the bounds check.
    #[inline(always)]
    fn wrapping_offset(&self, gpa: Gpa) -> u64 {
        gpa.0.wrapping_sub(self.base.0)
    }

    /// Returns the offset of `gpa` within [`slice`](Self::slice), or `None` if `gpa` is below the
    /// region.
    fn offset(&self, gpa: Gpa) -> Option<usize> {
        gpa.0.checked_sub(self.base.0).map(|offset| offset as usize)
    }
}

/// Loads the entry at byte `at` of `slice`.
#[inline(always)]
fn load<A: AtomicEntry, B: BitmapSlice>(slice: &VolatileSlice<'_, B>, at: u64) -> Option<A::V> {
    slice.get_atomic_ref(at as usize).map(A::load_relaxed).ok()
}

/// Loads the entry at byte `table + offset` of `slice`, if the 4 KiB around it lie in the slice.
///
/// The code is arranged to help the optimizer. The bounds check does not depend on the offset
/// within those 4 KiB. Masking proves that both offsets are aligned, so one check of the slice's
/// alignment covers all loads in a walk.
#[inline(always)]
fn peek<A: AtomicEntry, B: BitmapSlice>(
    slice: &VolatileSlice<'_, B>,
    table: u64,
    offset: u64,
) -> Option<A::V> {
    const PAGE: u64 = 4096;
    let alignment_mask = size_of::<A>() as u64 - 1;
    debug_assert_eq!(
        (table | offset) & alignment_mask,
        0,
        "entries are naturally aligned"
    );
    if slice.ptr_guard().as_ptr().addr() as u64 & alignment_mask != 0 {
        return None;
    }
    let start = table.wrapping_add(offset & !(PAGE - 1)) & !alignment_mask;
    let page = slice.subslice(start as usize, PAGE as usize).ok()?;
    load::<A, B>(&page, offset & (PAGE - 1) & !alignment_mask)
}

/// `AtomicInteger::load` is not marked as inline, so without link-time optimization it is a call.
trait AtomicEntry: AtomicInteger {
    fn load_relaxed(&self) -> Self::V;
}

impl AtomicEntry for AtomicU32 {
    #[inline(always)]
    fn load_relaxed(&self) -> u32 {
        self.load(Ordering::Relaxed)
    }
}

impl AtomicEntry for AtomicU64 {
    #[inline(always)]
    fn load_relaxed(&self) -> u64 {
        self.load(Ordering::Relaxed)
    }
}

// `Relaxed` loads are sufficient. Each load's address comes from the previous entry, and that
// dependency orders the loads.
impl<B: BitmapSlice> TableMemory for PinnedMemory<'_, B> {
    type Error = Unbacked;

    #[inline]
    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        let entry = self.load::<AtomicU32>(at).ok_or(Unbacked)?;
        Ok(u32::from_le(entry))
    }

    #[inline]
    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        let entry = self.load::<AtomicU64>(at).ok_or(Unbacked)?;
        Ok(u64::from_le(entry))
    }

    #[inline(always)]
    fn peek_u32(&self, hint: RegionHint, table: Gpa, offset: u64) -> Option<u32> {
        let entry = self.peek::<AtomicU32>(hint, table, offset)?;
        Some(u32::from_le(entry))
    }

    #[inline(always)]
    fn peek_u64(&self, hint: RegionHint, table: Gpa, offset: u64) -> Option<u64> {
        let entry = self.peek::<AtomicU64>(hint, table, offset)?;
        Some(u64::from_le(entry))
    }

    fn compare_exchange_u32(&self, at: Gpa, current: u32, new: u32) -> Exchange<u32, Unbacked> {
        let region = self.region(at).ok_or(Unbacked)?;
        let offset = region.offset(at).ok_or(Unbacked)?;
        compare_exchange_u32(&region.slice, offset, current, new)
    }

    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> Exchange<u64, Unbacked> {
        let region = self.region(at).ok_or(Unbacked)?;
        let offset = region.offset(at).ok_or(Unbacked)?;
        compare_exchange_u64(&region.slice, offset, current, new)
    }
}
