//! Encodes and decodes 9P messages. Integers are little-endian, and strings are prefixed with their
//! length. Replies are untrusted, and a truncated reply fails with `EIO`.

use alloc::vec::Vec;

use syscalls::Errno;

use super::Result;

/// A request under construction.
pub(super) struct Message(Vec<u8>);

impl Message {
    pub(super) fn new(kind: u8) -> Self {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend([0, 0, 0, 0, kind, 0, 0]);
        Self(bytes)
    }

    fn put(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    pub(super) fn u16(self, value: u16) -> Self {
        self.put(&value.to_le_bytes())
    }

    pub(super) fn u32(self, value: u32) -> Self {
        self.put(&value.to_le_bytes())
    }

    pub(super) fn u64(self, value: u64) -> Self {
        self.put(&value.to_le_bytes())
    }

    /// Appends a name or path, which must be shorter than 64 KiB.
    pub(super) fn string(self, text: &[u8]) -> Self {
        self.u16(text.len() as u16).put(text)
    }

    pub(super) fn data(self, bytes: &[u8]) -> Self {
        self.u32(bytes.len() as u32).put(bytes)
    }

    /// Fills in the size field, and returns the message's type and bytes.
    pub(super) fn finish(mut self) -> Result<(u8, Vec<u8>)> {
        let length = u32::try_from(self.0.len()).map_err(|_| Errno::EIO)?;
        self.0[..4].copy_from_slice(&length.to_le_bytes());
        Ok((self.0[4], self.0))
    }
}

/// The unique identity of a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Qid {
    pub(super) kind: u8,
    pub(super) path: u64,
}

/// Reads the fields of a reply in order.
#[derive(Debug)]
pub(super) struct Decoder<'a>(pub(super) &'a [u8]);

impl<'a> Decoder<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk().ok_or(Errno::EIO)?;
        self.0 = rest;
        Ok(*field)
    }

    pub(super) fn u8(&mut self) -> Result<u8> {
        self.array().map(u8::from_le_bytes)
    }

    pub(super) fn u16(&mut self) -> Result<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn bytes(&mut self, count: usize) -> Result<&'a [u8]> {
        let (field, rest) = self.0.split_at_checked(count).ok_or(Errno::EIO)?;
        self.0 = rest;
        Ok(field)
    }

    pub(super) fn string(&mut self) -> Result<&'a [u8]> {
        let count = self.u16()?;
        self.bytes(count.into())
    }

    /// Reads a byte string that is prefixed with a 32-bit length.
    pub(super) fn data(&mut self) -> Result<&'a [u8]> {
        let count = self.u32()?;
        self.bytes(count as usize)
    }

    pub(super) fn qid(&mut self) -> Result<Qid> {
        let (kind, _version, path) = (self.u8()?, self.u32()?, self.u64()?);
        Ok(Qid { kind, path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_message_decodes_to_the_same_fields() {
        let message = Message::new(100).u16(1).u32(2).u64(3);
        let (kind, bytes) = message.string(b"name").data(&[7; 300]).finish().unwrap();
        assert_eq!((kind, bytes.len()), (100, 7 + 14 + 6 + 304));
        let mut fields = Decoder(&bytes);
        assert_eq!(fields.u32(), Ok(331));
        assert_eq!((fields.u8(), fields.u16()), (Ok(100), Ok(0)));
        assert_eq!(
            (fields.u16(), fields.u32(), fields.u64()),
            (Ok(1), Ok(2), Ok(3))
        );
        assert_eq!(fields.string(), Ok(&b"name"[..]));
        assert_eq!(fields.data(), Ok(&[7; 300][..]));
        assert_eq!(fields.u8(), Err(Errno::EIO));
    }

    #[test]
    fn out_of_bounds_lengths_are_rejected() {
        assert_eq!(Decoder(&[4, 0, 1, 2, 3]).string(), Err(Errno::EIO));
        assert_eq!(Decoder(&[255; 8]).data(), Err(Errno::EIO));
        assert!(Decoder(&[0x80; 12]).qid().is_err());
    }
}
