//! The interface through which the VMM provides guest memory.

/// Guest memory and devices by linear address.
///
/// An operand is read or written by one call, even if it crosses a page boundary: check both pages
/// before the first byte is written, or let [`Pages`](crate::Pages) do so. Operands have 1 to 512
/// bytes.
pub trait Memory {
    /// The VMM's own error.
    type Error;

    /// Reads `bytes.len()` bytes at `linear`.
    ///
    /// # Errors
    ///
    /// A [`MemoryError`]; `?` converts the VMM's own error.
    fn read(&mut self, linear: u64, bytes: &mut [u8]) -> Result<(), MemoryError<Self::Error>>;

    /// Writes `bytes` at `linear`.
    ///
    /// # Errors
    ///
    /// As with [`read`](Self::read). Then nothing should have been written.
    fn write(&mut self, linear: u64, bytes: &[u8]) -> Result<(), MemoryError<Self::Error>>;

    /// Checks that the byte at `linear` could be written, without writing. A few instructions raise
    /// a page fault for memory that they then do not write: ENTER, a call to an invalid address,
    /// x87 stores that raise an exception.
    ///
    /// # Errors
    ///
    /// As with [`write`](Self::write).
    fn check_write(&mut self, linear: u64) -> Result<(), MemoryError<Self::Error>> {
        let _ = linear;
        Ok(())
    }

    /// Reads instruction bytes that the exit did not supply. The range lies within one page.
    ///
    /// # Errors
    ///
    /// As with [`read`](Self::read).
    fn fetch(&mut self, linear: u64, bytes: &mut [u8]) -> Result<(), MemoryError<Self::Error>> {
        self.read(linear, bytes)
    }
}

/// Why memory could not be accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryError<E> {
    /// The guest's page tables do not permit the access: the guest receives #PF.
    PageFault {
        /// The linear address for CR2.
        address: u64,
        /// The page fault's error code. Intel SDM volume 3, 4.7.
        error_code: u32,
    },
    /// The VMM failed.
    Failed(E),
}

impl<E> From<E> for MemoryError<E> {
    fn from(error: E) -> Self {
        Self::Failed(error)
    }
}
