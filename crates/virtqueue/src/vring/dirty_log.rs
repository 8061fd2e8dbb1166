//! A dirty bitmap that keeps logging when the front end sends a new memory table.
//!
//! `vhost-user-backend` connects regions to the log only when it receives `SET_LOG_BASE`. The
//! regions of a later memory table start without one, so a migration would miss their writes.

use std::cell::RefCell;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, PoisonError, RwLock};

use vhost_user_backend::bitmap::{
    AtomicBitmapMmap, BitmapMmapRegion, BitmapReplace, MemRegionBitmap, MmapLogReg,
};
use vm_memory::bitmap::{Bitmap, NewBitmap, RefSlice, WithBitmapSlice};
use vm_memory::{GuestMemoryRegion, GuestRegionMmap};

thread_local! {
    /// The log of the connection whose messages this thread handles. The framework has one such
    /// thread for each connection, and passes no context when it creates a bitmap.
    static CONNECTION_LOG: RefCell<Option<Arc<MmapLogReg>>> = const { RefCell::new(None) };
}

/// The bitmaps that a [`Vring`](super::Vring) accepts: `()` for a backend that cannot migrate, and
/// [`DirtyLog`].
pub trait VringBitmap: NewBitmap + Send + Sync + 'static {
    /// Connects the bitmap of `region` to the front end's log, if there is one.
    fn connect(region: &GuestRegionMmap<Self>);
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
    /// The log, until the region's guest address is known and `bitmap` can be connected to it.
    unconnected: RwLock<Option<Arc<MmapLogReg>>>,
    /// Whether the region was written while it was unconnected.
    has_missed_writes: AtomicBool,
}

/// One region's part of the front end's log. Only the framework uses this type.
#[derive(Debug)]
pub struct RegionLog(AtomicBitmapMmap);

impl VringBitmap for () {
    fn connect(_: &GuestRegionMmap) {}
}

impl VringBitmap for DirtyLog {
    fn connect(region: &GuestRegionMmap<Self>) {
        let this = &(**region).bitmap().0;
        let unconnected = this.unconnected.write();
        let mut unconnected = unconnected.unwrap_or_else(PoisonError::into_inner);
        // A front end enlarges the log before it adds memory. A log that does not cover the region
        // is therefore left over from a migration that has ended.
        if let Some(Ok(bitmap)) = (unconnected.take()).map(|log| AtomicBitmapMmap::new(region, log))
        {
            this.bitmap.replace(bitmap);
            this.mark_missed_writes();
        }
    }
}

impl Region {
    fn mark_missed_writes(&self) {
        if self.has_missed_writes.swap(false, Ordering::Relaxed) {
            self.bitmap.mark_dirty(0, usize::MAX);
        }
    }
}

impl Bitmap for DirtyLog {
    fn mark_dirty(&self, offset: usize, length: usize) {
        if !self.0.has_log.load(Ordering::Acquire) {
            return;
        }
        let unconnected = self.0.unconnected.read();
        let unconnected = unconnected.unwrap_or_else(PoisonError::into_inner);
        if unconnected.is_some() {
            self.0.has_missed_writes.store(true, Ordering::Relaxed);
        } else {
            // The front end must see the data if it sees the bit, which is set with `Relaxed`.
            fence(Ordering::Release);
            self.0.bitmap.mark_dirty(offset, length);
        }
    }

    fn dirty_at(&self, offset: usize) -> bool {
        self.0.has_missed_writes.load(Ordering::Relaxed) || self.0.bitmap.dirty_at(offset)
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
            unconnected: RwLock::new(log),
            ..Region::default()
        }))
    }
}

impl BitmapReplace for DirtyLog {
    type InnerBitmap = RegionLog;

    fn replace(&self, RegionLog(bitmap): RegionLog) {
        let unconnected = self.0.unconnected.write();
        let mut unconnected = unconnected.unwrap_or_else(PoisonError::into_inner);
        *unconnected = None;
        self.0.bitmap.replace(bitmap);
        self.0.mark_missed_writes();
        self.0.has_log.store(true, Ordering::Release);
    }
}

impl MemRegionBitmap for RegionLog {
    fn new<R: GuestMemoryRegion>(region: &R, log: Arc<MmapLogReg>) -> io::Result<Self> {
        let bitmap = AtomicBitmapMmap::new(region, Arc::clone(&log))?;
        CONNECTION_LOG.set(Some(log));
        Ok(Self(bitmap))
    }
}
