//! Blocks: the data passed between tasks, as values in memory or as checksummed bytes.
//!
//! ```text
//! 0        4        12       20                     28
//! +--------+--------+--------+----------------------+-----------
//! | "RDB4" | count  | length | xxh3 of all the rest | payload
//! +--------+--------+--------+----------------------+-----------
//! ```
//! Integers are little-endian. The checksum covers the whole block, so a corrupt header is detected
//! too. The payload is the values in their exact encoding. Checkpoints of earlier releases have the
//! same header with another magic number.

use std::any::Any;
use std::sync::Arc;

use twox_hash::XxHash3_64;

use crate::Row;
use crate::row::encoding::Decoder;
use crate::storage::disk_block::ChunkedBlock;

pub(crate) const HEADER_BYTES: usize = 28;

/// What the payload of a block is. Each variant is the last byte of the magic number.
#[derive(Clone, Copy, Debug, PartialEq)]
#[repr(u8)]
pub(crate) enum Format {
    /// Serde's values in postcard.
    Postcard = b'1',
    /// Serde's values in CBOR.
    Cbor = b'2',
    /// Serde's values in the format of `schema_codec`.
    SchemaCodec = b'3',
    Rows = b'4',
}

impl Format {
    fn of(block: &[u8]) -> Option<Self> {
        let all = [Self::Postcard, Self::Cbor, Self::SchemaCodec, Self::Rows];
        all.into_iter()
            .find(|format| block.starts_with(&format.magic()))
    }

    fn magic(self) -> [u8; 4] {
        [b'R', b'D', b'B', self as u8]
    }
}

/// A block whose header and checksum are right.
pub(crate) struct Verified<'a> {
    pub(crate) format: Format,
    pub(crate) count: u64,
    pub(crate) payload: &'a [u8],
}

impl Verified<'_> {
    /// Decodes a payload of values of just this type.
    pub(crate) fn decode<T: Row>(&self) -> Result<Vec<T>, BlockError> {
        let mut input = Decoder::new(self.payload);
        input.is_from_serde = self.format == Format::Postcard;
        let values = input.values(self.count).filter(|_| input.rest.is_empty());
        values.ok_or(BlockError::Payload { count: self.count })
    }
}

/// Values shared in memory, or their encoded form.
#[derive(Clone)]
pub enum Block {
    /// An `Arc<Vec<T>>`, or a handle to spilled values.
    Values(Arc<dyn Any + Send + Sync>),
    /// The output of [`encode`].
    Bytes(Arc<[u8]>),
}

impl Block {
    /// Returns the values of this block.
    ///
    /// # Errors
    ///
    /// [`BlockError`] if the bytes are damaged, or the values are not of type `T`.
    pub(crate) fn values<T: Row>(&self) -> Result<Arc<Vec<T>>, BlockError> {
        if let Some(block) = self.chunked() {
            return block.read_all(0).map(Arc::new);
        }
        match self {
            Self::Values(any) => any
                .clone()
                .downcast::<Vec<T>>()
                .map_err(|_| BlockError::OtherType),
            Self::Bytes(bytes) => decode(bytes).map(Arc::new),
        }
    }

    pub(crate) fn chunked(&self) -> Option<&ChunkedBlock> {
        match self {
            Self::Values(any) => any.downcast_ref(),
            Self::Bytes(_) => None,
        }
    }
}

impl std::fmt::Debug for Block {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Values(_) => f.write_str("Values"),
            Self::Bytes(bytes) => write!(f, "Bytes({})", bytes.len()),
        }
    }
}

/// Why a block cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The block is shorter than a header, or than the length that its header states.
    #[error("a block of {length} bytes ends early")]
    Truncated {
        /// The actual length in bytes.
        length: usize,
    },
    /// The bytes are not a block.
    #[error("not a block: its header is missing")]
    NoBlock,
    /// The checksum does not match the bytes.
    #[error("the block's checksum is {found:#x}, its header says {expected:#x}")]
    Checksum {
        /// The checksum in the header.
        expected: u64,
        /// The checksum of the bytes.
        found: u64,
    },
    /// The payload is not `count` values of the requested type.
    #[error("the block does not hold {count} values of the requested type")]
    Payload {
        /// The count in the header.
        count: u64,
    },
    /// The values are not of the requested type.
    #[error("the block contains values of a different type")]
    OtherType,
}

/// Encodes `values` as a block that [`decode`] can read back as the same type. To store values for
/// a later version of the program, use [`Rdd::checkpoint`](crate::Rdd::checkpoint).
pub fn encode<T: Row>(values: &[T]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + size_of_val(values));
    bytes.resize(HEADER_BYTES, 0);
    for value in values {
        value.encode(&mut bytes);
    }
    fill_header(&mut bytes, values.len());
    bytes
}

/// `block` must hold [`HEADER_BYTES`] reserved bytes, followed by `count` encoded values.
pub(crate) fn fill_header(block: &mut [u8], count: usize) {
    let length = block.len() - HEADER_BYTES;
    block[..4].copy_from_slice(&Format::Rows.magic());
    block[4..12].copy_from_slice(&(count as u64).to_le_bytes());
    block[12..20].copy_from_slice(&(length as u64).to_le_bytes());
    let checksum = digest(block);
    block[20..28].copy_from_slice(&checksum.to_le_bytes());
}

/// Decodes a block that fills `bytes` exactly.
///
/// # Errors
///
/// The first [`BlockError`] found. Preallocation is bounded by the payload size, regardless of the
/// count in the header. A block holds at most 2^32 zero-sized values.
pub fn decode<T: Row>(bytes: &[u8]) -> Result<Vec<T>, BlockError> {
    check(bytes)?.decode()
}

/// Returns the checksum of an intact block: equal blocks have equal digests.
///
/// # Panics
///
/// If `bytes` is shorter than a block header.
pub fn digest(bytes: &[u8]) -> u64 {
    let start = match Format::of(bytes) {
        Some(Format::Postcard | Format::Cbor) => 4,
        _ => 0,
    };
    XxHash3_64::oneshot(&bytes[start..20])
        ^ XxHash3_64::oneshot(&bytes[HEADER_BYTES..]).rotate_left(1)
}

/// Verifies a block that this release has written.
pub(crate) fn check(bytes: &[u8]) -> Result<Verified<'_>, BlockError> {
    let block = check_any_format(bytes)?;
    (block.format == Format::Rows)
        .then_some(block)
        .ok_or(BlockError::NoBlock)
}

pub(crate) fn check_any_format(bytes: &[u8]) -> Result<Verified<'_>, BlockError> {
    let truncated = BlockError::Truncated {
        length: bytes.len(),
    };
    let Some(payload) = bytes.get(HEADER_BYTES..) else {
        return Err(truncated);
    };
    let format = Format::of(bytes).ok_or(BlockError::NoBlock)?;
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
    if word(12) != payload.len() as u64 {
        return Err(truncated);
    }
    let expected = word(20);
    let found = digest(bytes);
    if expected != found {
        return Err(BlockError::Checksum { expected, found });
    }
    let count = word(4);
    Ok(Verified {
        format,
        count,
        payload,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bit_flip_is_detected() {
        let bytes = encode(&[(1u32, "one".to_owned()), (2, "two".to_owned())]);
        assert_eq!(
            decode::<(u32, String)>(&bytes)
                .expect("a whole block")
                .len(),
            2
        );
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<(u32, String)>(&damaged).is_err(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(
                decode::<(u32, String)>(&bytes[..length]).is_err(),
                "{length} bytes"
            );
        }
    }

    #[test]
    fn forged_count_of_empty_values_is_refused() {
        let count = u64::MAX;
        for payload in [0, 1] {
            let mut bytes = vec![0; HEADER_BYTES + payload];
            fill_header(&mut bytes, 0);
            bytes[4..12].copy_from_slice(&count.to_le_bytes());
            let checksum = digest(&bytes);
            bytes[20..28].copy_from_slice(&checksum.to_le_bytes());
            assert_eq!(decode::<()>(&bytes), Err(BlockError::Payload { count }));
            assert_eq!(
                decode::<Box<()>>(&bytes),
                Err(BlockError::Payload { count })
            );
        }
    }

    #[test]
    fn zero_sized_values_are_counted() {
        assert_eq!(decode::<()>(&encode(&[(), ()])), Ok(vec![(), ()]));
    }
}
