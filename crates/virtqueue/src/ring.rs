//! Access to the ring memory that driver and device share.

use std::sync::atomic::Ordering;

pub use crate::descriptor::RawDescriptor;

pub use crate::config::Area;
pub use crate::host_ring::MemoryHandle;
#[cfg(feature = "hotplug")]
pub use crate::host_ring::PluggableMemory;

/// Memory of one queue, shared with a peer that may change it at any time.
///
/// Each method treats an [`Area`] as an array of its integer type, and `index` selects an element.
/// Values are converted between host byte order and little-endian. Implemented by
/// [`HostRing`](crate::HostRing) and [`GuestRing`](crate::GuestRing).
pub trait Ring {
    /// Loads 16 bits.
    ///
    /// # Errors
    ///
    /// Fails if the location is not accessible.
    fn load_u16(&self, area: Area, index: usize, order: Ordering) -> Result<u16, Fault>;
    /// Loads 32 bits.
    ///
    /// # Errors
    ///
    /// Fails if the location is not accessible.
    fn load_u32(&self, area: Area, index: usize, order: Ordering) -> Result<u32, Fault>;
    /// Loads 64 bits.
    ///
    /// # Errors
    ///
    /// Fails if the location is not accessible.
    fn load_u64(&self, area: Area, index: usize, order: Ordering) -> Result<u64, Fault>;
    /// Stores 16 bits.
    ///
    /// # Errors
    ///
    /// Fails if the location is not accessible.
    fn store_u16(&self, area: Area, index: usize, value: u16, order: Ordering)
    -> Result<(), Fault>;
    /// Stores 32 bits.
    ///
    /// # Errors
    ///
    /// Fails if the location is not accessible.
    fn store_u32(&self, area: Area, index: usize, value: u32, order: Ordering)
    -> Result<(), Fault>;
    /// Stores 64 bits.
    ///
    /// # Errors
    ///
    /// Fails if the location is not accessible.
    fn store_u64(&self, area: Area, index: usize, value: u64, order: Ordering)
    -> Result<(), Fault>;
    /// Loads the two words of descriptor `index`, in no particular order.
    ///
    /// # Errors
    ///
    /// Fails if the location is not accessible.
    #[inline(always)]
    fn load_descriptor(&self, index: u16) -> Result<RawDescriptor, Fault> {
        let at = 2 * usize::from(index);
        let load = |at| self.load_u64(Area::Descriptors, at, Ordering::Relaxed);
        Ok([load(at)?, load(at + 1)?])
    }
    /// Stores two consecutive 32-bit values, in no particular order.
    ///
    /// # Errors
    ///
    /// Fails if the location is not accessible.
    #[inline(always)]
    fn store_u32_pair(&self, area: Area, index: usize, values: [u32; 2]) -> Result<(), Fault> {
        self.store_u32(area, index, values[0], Ordering::Relaxed)?;
        self.store_u32(area, index + 1, values[1], Ordering::Relaxed)
    }
    /// Orders all earlier accesses before all later ones, including stores before loads.
    ///
    /// # Errors
    ///
    /// Never fails for real memory. A model checker may return an error to suspend the caller.
    fn fence(&self) -> Result<(), Fault>;
    /// Copies the indirect table at guest address `table`, reading each byte once.
    ///
    /// # Errors
    ///
    /// Fails if any part of the table is outside guest memory.
    fn read_table(&self, table: u64, into: &mut [RawDescriptor]) -> Result<(), Fault>;
    /// Writes an indirect table.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`read_table`](Self::read_table).
    fn write_table(&self, table: u64, from: &[RawDescriptor]) -> Result<(), Fault>;
}

/// The error returned when an accessed address is not backed by guest memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// An access to one of the queue's three areas failed.
    #[error("unit {index} of the {area:?} area is outside guest memory")]
    Ring {
        /// The queue area that was accessed.
        area: Area,
        /// The element index within the area, in units of the access size.
        index: usize,
    },
    /// An access to an indirect descriptor table failed.
    #[error("the indirect table at {table:#x} is outside guest memory")]
    Table {
        /// Address of the table.
        table: u64,
    },
}
