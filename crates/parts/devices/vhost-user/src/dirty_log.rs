//! The log in which a migration finds the pages that the device has written.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;
use vm_memory::bitmap::{Bitmap, NewBitmap, RefSlice, WithBitmapSlice};
use vm_memory::{MmapRegion, VolatileMemory};

/// The protocol's `VHOST_LOG_PAGE`.
const PAGE: u64 = 4096;

/// The front end's log, which has one bit for each page of guest memory.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// Whether there are `bits`. Until then, a write takes no lock.
    is_present: AtomicBool,
    bits: RwLock<Option<MmapRegion>>,
}

impl Log {
    pub(crate) fn replace(&self, bits: Option<MmapRegion>) {
        let mut current = self.bits.write();
        self.is_present.store(bits.is_some(), Ordering::SeqCst);
        *current = bits;
    }

    #[inline]
    pub(crate) fn is_present(&self) -> bool {
        self.is_present.load(Ordering::Acquire)
    }

    /// Returns whether there is a log that has no bit for `address`.
    pub(crate) fn ends_before(&self, address: u64) -> bool {
        let bits = self.bits.read();
        (bits.as_ref()).is_some_and(|bits| byte(bits, address / PAGE).is_none())
    }

    pub(crate) fn mark(&self, address: u64, length: u64) {
        let bits = self.bits.read();
        let Some(bits) = bits.as_ref().filter(|_| length > 0) else {
            return;
        };
        for page in address / PAGE..address.saturating_add(length).div_ceil(PAGE) {
            let Some(byte) = byte(bits, page) else {
                return;
            };
            // The front end must see the data if it sees the bit.
            byte.fetch_or(1 << (page % 8), Ordering::Release);
        }
    }
}

fn byte(bits: &MmapRegion, page: u64) -> Option<&AtomicU8> {
    bits.get_atomic_ref(usize::try_from(page / 8).ok()?).ok()
}

/// The bitmap of a [migratable](crate::Daemon::migratable) daemon's memory. It passes each write on
/// to the front end's log.
#[derive(Clone, Debug, Default)]
pub struct DirtyLog(OnceLock<Region>);

#[derive(Clone, Debug)]
struct Region {
    log: Arc<Log>,
    /// The region's guest address.
    start: u64,
}

impl DirtyLog {
    pub(crate) fn connect(&self, log: &Arc<Log>, start: u64) {
        let log = Arc::clone(log);
        self.0.get_or_init(|| Region { log, start });
    }
}

impl Bitmap for DirtyLog {
    #[inline]
    fn mark_dirty(&self, offset: usize, length: usize) {
        if let Some(Region { log, start }) = self.0.get()
            && log.is_present()
        {
            log.mark(start.saturating_add(offset as u64), length as u64);
        }
    }

    fn dirty_at(&self, offset: usize) -> bool {
        self.0.get().is_some_and(|Region { log, start }| {
            let page = start.saturating_add(offset as u64) / PAGE;
            let bits = log.bits.read();
            let byte = bits.as_ref().and_then(|bits| byte(bits, page));
            byte.is_some_and(|byte| byte.load(Ordering::Relaxed) >> (page % 8) & 1 != 0)
        })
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
        Self::default()
    }
}
