//! A ring that keeps requests in order with deferred register writes.
//!
//! A driver may switch its disk to write-through while the device waits for a flush, and then send
//! a write. The device must not pop that write before it has seen the switch.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use virtio_pci::virtqueue::ring::Area;
use virtio_pci::virtqueue::ring::RawDescriptor;
use virtio_pci::virtqueue::{ActiveConfig, Fault, GuestRing, Layout, Ring};
use vm_memory::GuestMemory;

/// The index of `idx` among the 16-bit fields of a split queue's available ring (virtio 1.3,
/// 2.7.6).
const AVAIL_IDX: usize = 1;

/// Whether there are register writes that the device has not seen.
#[derive(Clone, Default)]
pub(super) struct Backlog(Arc<AtomicBool>);

impl Backlog {
    pub(super) fn set(&self, has_writes: bool) {
        self.0.store(has_writes, Ordering::SeqCst);
    }

    fn has_writes(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// Hides new chains while there is a backlog. Each register write causes a poll, which finds them.
///
/// The backlog is read after the field that announces a chain, so it includes every write that the
/// driver made before that chain.
pub(super) struct OrderedRing<M> {
    /// The guest may remap a ring at any time, so each access to it is translated.
    ring: GuestRing<Arc<M>>,
    layout: Layout,
    backlog: Backlog,
    /// The available index that the device has last seen.
    avail_idx: Cell<u16>,
}

impl<M: GuestMemory> OrderedRing<M> {
    pub(super) fn new(config: &ActiveConfig, memory: Arc<M>, backlog: Backlog) -> Self {
        Self {
            ring: GuestRing::new(config, memory),
            layout: config.config().layout,
            backlog,
            avail_idx: Cell::new(0),
        }
    }
}

impl<M: GuestMemory> Ring for OrderedRing<M> {
    fn load_u16(&self, area: Area, index: usize, order: Ordering) -> Result<u16, Fault> {
        let value = self.ring.load_u16(area, index, order)?;
        if (self.layout, area, index) != (Layout::Split, Area::Driver, AVAIL_IDX) {
            return Ok(value);
        }
        if !self.backlog.has_writes() {
            self.avail_idx.set(value);
        }
        Ok(self.avail_idx.get())
    }

    fn load_u32(&self, area: Area, index: usize, order: Ordering) -> Result<u32, Fault> {
        self.ring.load_u32(area, index, order)
    }

    /// The device loads the flags of a packed chain's first descriptor in its second word, and the
    /// other descriptors with `load_descriptor`. A descriptor without flags is never available.
    fn load_u64(&self, area: Area, index: usize, order: Ordering) -> Result<u64, Fault> {
        let value = self.ring.load_u64(area, index, order)?;
        let has_flags = (self.layout, area, index % 2) == (Layout::Packed, Area::Descriptors, 1);
        let is_hidden = has_flags && self.backlog.has_writes();
        Ok(if is_hidden { 0 } else { value })
    }

    fn load_descriptor(&self, index: u16) -> Result<RawDescriptor, Fault> {
        self.ring.load_descriptor(index)
    }

    fn store_u16(&self, area: Area, at: usize, value: u16, order: Ordering) -> Result<(), Fault> {
        self.ring.store_u16(area, at, value, order)
    }

    fn store_u32(&self, area: Area, at: usize, value: u32, order: Ordering) -> Result<(), Fault> {
        self.ring.store_u32(area, at, value, order)
    }

    fn store_u64(&self, area: Area, at: usize, value: u64, order: Ordering) -> Result<(), Fault> {
        self.ring.store_u64(area, at, value, order)
    }

    fn store_u32_pair(&self, area: Area, at: usize, values: [u32; 2]) -> Result<(), Fault> {
        self.ring.store_u32_pair(area, at, values)
    }

    fn fence(&self) -> Result<(), Fault> {
        self.ring.fence()
    }

    fn read_table(&self, table: u64, into: &mut [RawDescriptor]) -> Result<(), Fault> {
        self.ring.read_table(table, into)
    }

    fn write_table(&self, table: u64, from: &[RawDescriptor]) -> Result<(), Fault> {
        self.ring.write_table(table, from)
    }
}
