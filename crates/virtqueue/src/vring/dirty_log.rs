//! A dirty bitmap that keeps logging when the front end sends a new memory table.
//!
//! `vhost-user-backend` connects regions to the log only when it receives `SET_LOG_BASE`. The
//! regions of a later memory table start without one, so a migration would miss their writes.

use std::cell::RefCell;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, PoisonError};

use parking_lot::Mutex;
use vhost_user_backend::bitmap::{
    AtomicBitmapMmap, BitmapMmapRegion, BitmapReplace, MemRegionBitmap, MmapLogReg,
};
use vm_memory::bitmap::{Bitmap, NewBitmap, RefSlice, WithBitmapSlice};
use vm_memory::{
    GuestAddress, GuestAddressSpace, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion,
    GuestRegionMmap,
};

use super::Memory;

/// The address of the only region until the front end sends its memory. The framework passes a log
/// on only to existing regions, so one that arrives before the first memory table would be lost.
const PLACEHOLDER: GuestAddress = GuestAddress(0xffff_ffff_ffff_0000);
const PLACEHOLDER_BYTES: u16 = 4096;

thread_local! {
    /// The log of the connection whose messages this thread handles. The framework has one such
    /// thread for each connection, and passes no context when it creates a bitmap.
    static CONNECTION_LOG: RefCell<Option<Arc<MmapLogReg>>> = const { RefCell::new(None) };
}

/// The bitmaps that a [`Vring`](super::Vring) accepts: `()` for a backend that cannot migrate, and
/// [`DirtyLog`].
pub trait VringBitmap: NewBitmap + Send + Sync + 'static {
    /// Connects the bitmap of `region` to the front end's log, if there is one. Returns `false`
    /// if the log is too small for the region.
    fn connect(region: &GuestRegionMmap<Self>) -> bool;

    /// Whether the bitmap can log.
    const CAN_LOG: bool;
}

/// The bitmap of a backend that supports live migration. Use it in place of the framework's
/// `BitmapMmapRegion`, which stops logging when the memory table changes during a migration.
#[derive(Clone, Debug, Default)]
pub struct DirtyLog(Arc<Region>);

#[derive(Debug, Default)]
struct Region {
    /// Whether there is a log. Until then, a write takes no lock.
    has_log: AtomicBool,
    bitmap: BitmapMmapRegion,
    /// The log, until the region's guest address is known and `bitmap` can be connected to it. The
    /// whole region then becomes dirty, which also covers writes while it was not in any map.
    unconnected: Mutex<Option<Arc<MmapLogReg>>>,
}

/// One region's part of the front end's log. Only the framework uses this type.
#[derive(Debug)]
pub struct RegionLog(Option<AtomicBitmapMmap>);

/// Adds the placeholder to memory that has no region.
pub(super) fn add_placeholder<B: VringBitmap>(memory: &Memory<B>) {
    if B::CAN_LOG
        && memory.memory().num_regions() == 0
        && let Ok(map) = GuestMemoryMmap::from_ranges(&[(PLACEHOLDER, PLACEHOLDER_BYTES.into())])
    {
        replace(memory, map);
    }
}

/// Removes the placeholder, which remains if the front end adds regions one by one. This must run
/// on the thread that handles messages, because the framework updates the map without its lock.
pub(super) fn remove_placeholder<B: VringBitmap>(memory: &Memory<B>) {
    let removed = (memory.memory()).remove_region(PLACEHOLDER, PLACEHOLDER_BYTES.into());
    if let Ok((map, _)) = removed {
        replace(memory, map);
    }
}

fn replace<B: VringBitmap>(memory: &Memory<B>, map: GuestMemoryMmap<B>) {
    let current = memory.lock().unwrap_or_else(PoisonError::into_inner);
    current.replace(map);
}

impl VringBitmap for () {
    const CAN_LOG: bool = false;

    fn connect(_: &GuestRegionMmap) -> bool {
        true
    }
}

impl VringBitmap for DirtyLog {
    const CAN_LOG: bool = true;

    fn connect(region: &GuestRegionMmap<Self>) -> bool {
        let this = &(**region).bitmap().0;
        let mut unconnected = this.unconnected.lock();
        let Some(log) = unconnected.clone() else {
            return true;
        };
        let Ok(bitmap) = AtomicBitmapMmap::new(region, log) else {
            return false;
        };
        *unconnected = None;
        this.bitmap.replace(bitmap);
        this.bitmap.mark_dirty(0, usize::MAX);
        true
    }
}

impl Bitmap for DirtyLog {
    fn mark_dirty(&self, offset: usize, length: usize) {
        if self.0.has_log.load(Ordering::Acquire) {
            // The front end must see the data if it sees the bit, which is set with `Relaxed`.
            fence(Ordering::Release);
            self.0.bitmap.mark_dirty(offset, length);
        }
    }

    fn dirty_at(&self, offset: usize) -> bool {
        self.0.bitmap.dirty_at(offset)
    }

    fn slice_at(&self, offset: usize) -> RefSlice<'_, Self> {
        RefSlice::new(self, offset)
    }
}

impl<'a> WithBitmapSlice<'a> for DirtyLog {
    type S = RefSlice<'a, Self>;
}

impl NewBitmap for DirtyLog {
    fn with_len(_: usize) -> Self {
        let log = CONNECTION_LOG.with_borrow(Clone::clone);
        Self(Arc::new(Region {
            has_log: AtomicBool::new(log.is_some()),
            unconnected: Mutex::new(log),
            ..Region::default()
        }))
    }
}

impl BitmapReplace for DirtyLog {
    type InnerBitmap = RegionLog;

    fn replace(&self, RegionLog(bitmap): RegionLog) {
        let Some(bitmap) = bitmap else {
            return;
        };
        let mut unconnected = self.0.unconnected.lock();
        self.0.bitmap.replace(bitmap);
        self.0.has_log.store(true, Ordering::Release);
        if unconnected.take().is_some() {
            self.0.bitmap.mark_dirty(0, usize::MAX);
        }
    }
}

impl MemRegionBitmap for RegionLog {
    fn new<R: GuestMemoryRegion>(region: &R, log: Arc<MmapLogReg>) -> io::Result<Self> {
        let is_real = region.start_addr() != PLACEHOLDER;
        let bitmap = is_real.then(|| AtomicBitmapMmap::new(region, Arc::clone(&log)));
        let bitmap = bitmap.transpose()?;
        CONNECTION_LOG.set(Some(log));
        Ok(Self(bitmap))
    }
}
