//! Capabilities: lists that begin at offset 0x34, and at 0x100 for extended ones.

use crate::config_space::ConfigSpace;
use crate::registers::*;

/// Why a capability cannot be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CapabilityError {
    /// There is not enough space left.
    #[error("not enough space for a capability of {length} bytes")]
    NoRoom {
        /// Requested length, including id and link.
        length: usize,
    },
    /// The mask of writable bits and the contents have different lengths.
    #[error("{contents} bytes of contents, but {writable} bytes of writable bits")]
    MaskLength {
        /// Length of the contents in bytes.
        contents: usize,
        /// Length of the mask in bytes.
        writable: usize,
    },
}

impl ConfigSpace {
    /// Appends a capability: `contents` follow its id and link. The guest can change the bits that
    /// are set in `writable`. Returns the offset of the capability.
    ///
    /// # Errors
    ///
    /// If mask and contents have different lengths, or if the space is full.
    pub fn add_capability(
        &mut self,
        id: u8,
        contents: &[u8],
        writable: &[u8],
    ) -> Result<u8, CapabilityError> {
        if contents.len() != writable.len() {
            let (contents, writable) = (contents.len(), writable.len());
            return Err(CapabilityError::MaskLength { contents, writable });
        }
        let length = contents.len() + 2;
        let at = self.next_capability;
        let end = at + length;
        let offset = u8::try_from(at).map_err(|_| CapabilityError::NoRoom { length })?;
        if end > SIZE {
            return Err(CapabilityError::NoRoom { length });
        }
        self.bytes[at] = id;
        self.bytes[at + 2..end].copy_from_slice(contents);
        self.writable[at + 2..end].copy_from_slice(writable);
        self.bytes[self.last_link] = offset;
        self.last_link = at + 1;
        self.next_capability = end.next_multiple_of(4);
        let status = self.u16(STATUS) | STATUS_CAPABILITIES;
        self.put_u16(STATUS, status);
        Ok(offset)
    }

    /// Appends an extended capability, the first of which is at offset 0x100: `contents` follow its
    /// header of four bytes. The guest can change the bits that are set in `writable`. Returns the
    /// offset of the capability.
    ///
    /// The configuration space then has 4 KiB. Guests look there only in functions with the
    /// capability of [`add_express`](crate::add_express), and through an [`Ecam`](crate::Ecam).
    ///
    /// # Errors
    ///
    /// If mask and contents have different lengths, or if the space is full.
    pub fn add_extended_capability(
        &mut self,
        id: u16,
        version: u8,
        contents: &[u8],
        writable: &[u8],
    ) -> Result<u16, CapabilityError> {
        if contents.len() != writable.len() {
            let (contents, writable) = (contents.len(), writable.len());
            return Err(CapabilityError::MaskLength { contents, writable });
        }
        let length = contents.len() + 4;
        let (at, end) = (self.next_extended, self.next_extended + length);
        let offset = u16::try_from(at).map_err(|_| CapabilityError::NoRoom { length })?;
        if end > EXTENDED_SIZE {
            return Err(CapabilityError::NoRoom { length });
        }
        for bytes in [
            &mut self.bytes,
            &mut self.writable,
            &mut self.clear_by_one,
            &mut self.by_device,
        ] {
            bytes.resize(EXTENDED_SIZE, 0);
        }
        let header = u32::from(version & 0xf) << 16 | u32::from(id);
        self.bytes[at..at + 4].copy_from_slice(&header.to_le_bytes());
        self.bytes[at + 4..end].copy_from_slice(contents);
        self.writable[at + 4..end].copy_from_slice(writable);
        if let Some(last) = self.last_extended {
            // Bits 31:20 of a capability header hold the offset of the next capability.
            let link = self.u16(last + 2) & 0xf | offset << 4;
            self.put_u16(last + 2, link);
        }
        self.last_extended = Some(at);
        self.next_extended = end.next_multiple_of(4);
        Ok(offset)
    }
}
