//! Access to virtqueue rings. Ring addresses are resolved once without an IOMMU, and on every
//! access with one, since the driver may remap them at any time.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use virtqueue::ring::{Area, RawDescriptor};
use virtqueue::{ActiveConfig, ConfigError, Fault, GuestRing, HostRing, Ring};

use super::bus_memory::BusMemory;
use crate::memory::Ram;

/// The memory that backs a device's rings.
#[derive(Clone, Debug)]
pub(crate) enum RingMemory {
    /// Untranslated RAM.
    Plain(Arc<Ram>),
    /// Memory behind the IOMMU.
    Translated(Arc<BusMemory>),
}

impl RingMemory {
    /// Rings in the memory that a device sees.
    pub(crate) fn from_bus_memory(memory: &Arc<BusMemory>) -> Self {
        match memory.untranslated_ram() {
            Some(ram) => Self::Plain(Arc::new(ram.clone())),
            None => Self::Translated(Arc::clone(memory)),
        }
    }

    /// The ring of a queue.
    pub(crate) fn ring(&self, config: &ActiveConfig) -> Result<BusRing, ConfigError> {
        Ok(match self {
            Self::Plain(ram) => BusRing(Either::Plain(HostRing::new(config, Arc::clone(ram))?)),
            Self::Translated(memory) => BusRing(Either::Translated(GuestRing::new(
                config,
                Arc::clone(memory),
            ))),
        })
    }
}

/// The ring of a virtqueue, over the memory that its device sees.
#[derive(Debug)]
pub struct BusRing(Either);

#[derive(Debug)]
enum Either {
    Plain(HostRing<Arc<Ram>>),
    Translated(GuestRing<Arc<BusMemory>>),
}

macro_rules! either {
    ($self:ident, $ring:ident => $call:expr) => {
        match &$self.0 {
            Either::Plain($ring) => $call,
            Either::Translated($ring) => $call,
        }
    };
}

impl Ring for BusRing {
    #[inline]
    fn load_u16(&self, area: Area, index: usize, order: Ordering) -> Result<u16, Fault> {
        either!(self, ring => ring.load_u16(area, index, order))
    }

    #[inline]
    fn load_u32(&self, area: Area, index: usize, order: Ordering) -> Result<u32, Fault> {
        either!(self, ring => ring.load_u32(area, index, order))
    }

    #[inline]
    fn load_u64(&self, area: Area, index: usize, order: Ordering) -> Result<u64, Fault> {
        either!(self, ring => ring.load_u64(area, index, order))
    }

    #[inline]
    fn store_u16(&self, area: Area, index: usize, value: u16, o: Ordering) -> Result<(), Fault> {
        either!(self, ring => ring.store_u16(area, index, value, o))
    }

    #[inline]
    fn store_u32(&self, area: Area, index: usize, value: u32, o: Ordering) -> Result<(), Fault> {
        either!(self, ring => ring.store_u32(area, index, value, o))
    }

    #[inline]
    fn store_u64(&self, area: Area, index: usize, value: u64, o: Ordering) -> Result<(), Fault> {
        either!(self, ring => ring.store_u64(area, index, value, o))
    }

    #[inline]
    fn fence(&self) -> Result<(), Fault> {
        either!(self, ring => ring.fence())
    }

    fn read_table(&self, table: u64, into: &mut [RawDescriptor]) -> Result<(), Fault> {
        either!(self, ring => ring.read_table(table, into))
    }

    fn write_table(&self, table: u64, from: &[RawDescriptor]) -> Result<(), Fault> {
        either!(self, ring => ring.write_table(table, from))
    }
}
