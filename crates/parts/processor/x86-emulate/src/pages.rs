//! Memory for VMMs that translate addresses page by page.

use crate::memory::{Memory, MemoryError};

const PAGE: u64 = 4096;

/// The kind of an access.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Access {
    /// An operand is read.
    Read,
    /// An operand is written.
    Write,
    /// An instruction is fetched.
    Fetch,
}

/// Translates linear addresses, and accesses memory by guest-physical address.
pub trait Translate {
    /// The VMM's own error.
    type Error;

    /// The guest-physical address of `linear`, for an access of this kind.
    ///
    /// # Errors
    ///
    /// [`MemoryError::PageFault`] if the guest's page tables do not permit it.
    fn translate(&mut self, linear: u64, access: Access) -> Result<u64, MemoryError<Self::Error>>;

    /// Reads from RAM or a device. `bytes` lie on one page.
    ///
    /// # Errors
    ///
    /// If the VMM fails.
    fn read(&mut self, physical: u64, bytes: &mut [u8]) -> Result<(), Self::Error>;

    /// Writes to RAM or a device. `bytes` lie on one page.
    ///
    /// # Errors
    ///
    /// If the VMM fails.
    fn write(&mut self, physical: u64, bytes: &[u8]) -> Result<(), Self::Error>;
}

/// [`Memory`] over a [translation](Translate). All pages of an operand are translated before any is
/// accessed, so that a page fault leaves memory unchanged.
#[derive(Clone, Debug)]
pub struct Pages<T>(pub T);

impl<T: Translate> Pages<T> {
    /// The guest-physical addresses of the first byte, and of the first byte on the second page.
    fn translate(
        &mut self,
        linear: u64,
        len: usize,
        access: Access,
    ) -> Result<(u64, Option<u64>), MemoryError<T::Error>> {
        let first = self.0.translate(linear, access)?;
        let second = match bytes_to_page_end(linear) < len {
            true => Some(
                self.0
                    .translate((linear | (PAGE - 1)).wrapping_add(1), access)?,
            ),
            false => None,
        };
        Ok((first, second))
    }

    fn read_as(
        &mut self,
        linear: u64,
        bytes: &mut [u8],
        access: Access,
    ) -> Result<(), MemoryError<T::Error>> {
        let (first, second) = self.translate(linear, bytes.len(), access)?;
        let (start, rest) = bytes.split_at_mut(bytes_to_page_end(linear).min(bytes.len()));
        self.0.read(first, start)?;
        if let Some(second) = second {
            self.0.read(second, rest)?;
        }
        Ok(())
    }
}

impl<T: Translate> Memory for Pages<T> {
    type Error = T::Error;

    fn read(&mut self, linear: u64, bytes: &mut [u8]) -> Result<(), MemoryError<T::Error>> {
        self.read_as(linear, bytes, Access::Read)
    }

    fn write(&mut self, linear: u64, bytes: &[u8]) -> Result<(), MemoryError<T::Error>> {
        let (first, second) = self.translate(linear, bytes.len(), Access::Write)?;
        let (start, rest) = bytes.split_at(bytes_to_page_end(linear).min(bytes.len()));
        self.0.write(first, start)?;
        if let Some(second) = second {
            self.0.write(second, rest)?;
        }
        Ok(())
    }

    fn check_write(&mut self, linear: u64) -> Result<(), MemoryError<T::Error>> {
        self.0.translate(linear, Access::Write).map(|_| ())
    }

    fn fetch(&mut self, linear: u64, bytes: &mut [u8]) -> Result<(), MemoryError<T::Error>> {
        self.read_as(linear, bytes, Access::Fetch)
    }
}

/// Returns the number of bytes from `linear` to the end of its page.
pub(crate) fn bytes_to_page_end(linear: u64) -> usize {
    // The conversion cannot fail, because the value is at most 4,096.
    usize::try_from(PAGE - linear % PAGE).unwrap_or(0)
}
