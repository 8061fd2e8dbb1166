//! The memory interface of an [`AddressSpace`](crate::AddressSpace).

use crate::{Gpa, Unbacked};

/// Physical memory that can be read: a guest's RAM, a dump, or a connection to another machine.
pub trait PhysicalMemory {
    /// Why a read failed. Use [`Unbacked`] if the only cause is an address without memory.
    type Error;

    /// Fills `bytes` from the memory at `at`. The guest chooses `at`, so it can be any address.
    ///
    /// # Errors
    ///
    /// Fails if any of the bytes cannot be read.
    fn read_physical(&self, at: Gpa, bytes: &mut [u8]) -> Result<(), Self::Error>;
}

/// Physical memory that can also be written.
pub trait WritableMemory: PhysicalMemory {
    /// Stores `bytes` at `at`.
    ///
    /// # Errors
    ///
    /// Fails if any of the bytes cannot be written.
    fn write_physical(&self, at: Gpa, bytes: &[u8]) -> Result<(), Self::Error>;
}

/// An image of the memory from address 0 on.
impl PhysicalMemory for [u8] {
    type Error = Unbacked;

    #[inline(always)]
    fn read_physical(&self, at: Gpa, bytes: &mut [u8]) -> Result<(), Unbacked> {
        let start = usize::try_from(at.0).map_err(|_| Unbacked)?;
        let rest = self.get(start..).ok_or(Unbacked)?;
        bytes.copy_from_slice(rest.get(..bytes.len()).ok_or(Unbacked)?);
        Ok(())
    }
}

impl<M: PhysicalMemory + ?Sized> PhysicalMemory for &M {
    type Error = M::Error;

    #[inline(always)]
    fn read_physical(&self, at: Gpa, bytes: &mut [u8]) -> Result<(), M::Error> {
        (**self).read_physical(at, bytes)
    }
}

impl<M: WritableMemory + ?Sized> WritableMemory for &M {
    fn write_physical(&self, at: Gpa, bytes: &[u8]) -> Result<(), M::Error> {
        (**self).write_physical(at, bytes)
    }
}
