//! Blocks: the data passed between tasks, as values in memory or as checksummed bytes.
//!
//! ```text
//! 0        4        12       20                     28
//! +--------+--------+--------+----------------------+-----------
//! | "RDB1" | count  | length | xxh3 of all the rest | payload
//! +--------+--------+--------+----------------------+-----------
//! ```
//! Integers are little-endian. The checksum covers count, length and payload, so a corrupt header
//! is detected too. The magic number gives the form of the payload:
//!
//! - "RDB1": positional values, which only the same type can read.
//! - "RDB3": values with their schema, for checkpoints and for types such as untagged enums.
//! - "RDB2": a sequence of CBOR items, which earlier releases wrote.

mod positional;

use std::any::Any;
use std::io;
use std::sync::Arc;

use schema_codec::SchemaError;
use twox_hash::XxHash3_64;

pub(crate) use self::positional::{positional_encoder, take_positional};
use crate::data::Data;
use crate::storage::disk_block::ChunkedBlock;
use crate::storage::fidelity::{Examiner, changed_value};
use crate::storage::skipped_fields::check_offsets;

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
    pub(crate) fn values<T: Data>(&self) -> Result<Arc<Vec<T>>, BlockError> {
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
///
/// # Panics
///
/// If a value cannot be serialized, or cannot be deserialized again.
pub fn encode<T: Data>(values: &[T]) -> Vec<u8> {
    encode_unchecked(values).unwrap_or_else(|error| panic!("{error}"))
}

/// Encodes values that leave memory or their process. It fails if one would change, and warns if
/// that cannot be known.
pub(crate) fn try_encode<T: Data>(values: &[T]) -> io::Result<Vec<u8>> {
    encode_and_check(values, encode_unchecked)
}

/// Like [`try_encode`], but with the schema of the values, so that a program whose type has changed
/// can migrate or reject them.
pub(crate) fn encode_checkpoint<T: Data>(values: &[T]) -> io::Result<Vec<u8>> {
    encode_and_check(values, encode_with_schema)
}

fn encode_and_check<T: Data>(
    values: &[T],
    encode: fn(&[T]) -> io::Result<Vec<u8>>,
) -> io::Result<Vec<u8>> {
    check_offsets(values)?;
    let bytes = encode(values)?;
    let mut examiner = Examiner::new::<T>();
    let mut needs_check = false;
    for value in values {
        let fidelity = examiner.examine(value);
        needs_check |= fidelity.needs_check;
        examiner.warn_if_opaque(fidelity);
    }
    if !needs_check {
        return Ok(bytes);
    }
    let copies: Vec<T> = decode(&bytes).map_err(|_| changed_value::<T>())?;
    // Equal bytes settle it for the whole block. Otherwise, only an order may have changed.
    if !encode(&copies).is_ok_and(|again| again == bytes) {
        for (value, copy) in values.iter().zip(&copies) {
            examiner.compare(value, copy)?;
        }
    }
    Ok(bytes)
}

/// Like [`encode`], but returns an error that names the type. It reads back only the first value of
/// each shape.
pub(crate) fn encode_unchecked<T: Data>(values: &[T]) -> io::Result<Vec<u8>> {
    if size_of::<T>() == 0 && values.len() as u64 > EMPTY_VALUES_MAX {
        let message = "a block has more than 2^32 zero-sized values: use more partitions";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    let (mut encoder, mut bytes) = (positional_encoder(), vec![0; HEADER_BYTES]);
    let is_positional = values
        .iter()
        .all(|value| encoder.append_positional(value, &mut bytes));
    // `decode` rejects a nonzero count with an empty payload, unless the type is zero-sized.
    if is_positional && (bytes.len() > HEADER_BYTES || size_of_val(values) == 0) {
        return Ok(with_header(bytes, MAGIC_POSITIONAL, values.len()));
    }
    encode_with_schema(values)
}

fn encode_with_schema<T: Data>(values: &[T]) -> io::Result<Vec<u8>> {
    let mut bytes = schema_codec::to_canonical_bytes(values).map_err(codec_error)?;
    bytes.splice(..0, [0; HEADER_BYTES]);
    Ok(with_header(bytes, MAGIC_WITH_SCHEMA, values.len()))
}

pub(crate) fn codec_error(error: SchemaError) -> io::Error {
    let message = match error {
        SchemaError::Unreadable { type_name, reason } => format!(
            "a value of type {type_name} cannot be read back ({reason}): derive rdd::Row for \
             it, or make its Deserialize restore the output of its Serialize"
        ),
        other => other.to_string(),
    };
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn with_header(mut bytes: Vec<u8>, magic: &[u8; 4], count: usize) -> Vec<u8> {
    let length = bytes.len() - HEADER_BYTES;
    bytes[..4].copy_from_slice(magic);
    bytes[4..12].copy_from_slice(&(count as u64).to_le_bytes());
    bytes[12..20].copy_from_slice(&(length as u64).to_le_bytes());
    let checksum = checksum(&bytes);
    bytes[20..28].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Fills in the header of a block. `bytes` must hold [`HEADER_BYTES`] reserved bytes, followed by
/// `count` values in the positional format.
pub(crate) fn positional_block(bytes: Vec<u8>, count: usize) -> Vec<u8> {
    with_header(bytes, MAGIC_POSITIONAL, count)
}

pub(crate) fn has_positional_encoding(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC_POSITIONAL)
}

/// The maximum count of a block whose values encode to zero bytes.
const EMPTY_VALUES_MAX: u64 = 1 << 32;

/// Bounds the count of a payload without a schema. Either each value of a type takes at least one
/// byte, or none does.
pub(crate) fn check_count(count: u64, payload: &[u8]) -> Result<(), BlockError> {
    let max = match payload.len() {
        0 => EMPTY_VALUES_MAX,
        length => length as u64,
    };
    if count > max {
        return Err(BlockError::Payload { count });
    }
    Ok(())
}

/// Decodes a block that fills `bytes` exactly.
///
/// # Errors
///
/// The first [`BlockError`] found. Preallocation is bounded by the payload size, regardless of the
/// count in the header. A block holds at most 2^32 zero-sized values.
pub fn decode<T: Data>(bytes: &[u8]) -> Result<Vec<T>, BlockError> {
    let (count, mut rest) = check(bytes)?;
    if has_schema(bytes) {
        let values = schema_codec::from_bytes(rest).ok();
        return values
            .filter(|values| values.len() as u64 == count)
            .ok_or(BlockError::Payload { count });
    }
    check_count(count, rest)?;
    // Cap the preallocation at the payload length. A larger `count` is not necessarily invalid,
    // because a value may encode to zero bytes.
    let mut values =
        Vec::with_capacity(usize::try_from(count).unwrap_or(usize::MAX).min(rest.len()));
    if size_of::<T>() > 0 && rest.is_empty() && count > 0 {
        return Err(BlockError::Payload { count });
    }
    let is_cbor = bytes.starts_with(MAGIC_CBOR);
    for _ in 0..count {
        if is_cbor {
            let Ok(value) = ciborium::from_reader(&mut rest) else {
                return Err(BlockError::Payload { count });
            };
            values.push(value);
        } else {
            let Ok(value) = take_positional(&mut rest) else {
                return Err(BlockError::Payload { count });
            };
            values.push(value);
        }
    }
    if rest.is_empty() {
        Ok(values)
    } else {
        Err(BlockError::Payload { count })
    }
}

/// Returns the checksum of an intact block: equal blocks have equal digests.
///
/// # Panics
///
/// If `bytes` is shorter than a block header.
pub fn digest(bytes: &[u8]) -> u64 {
    checksum(bytes)
}

/// Verifies a block's header and checksum, and returns its value count and payload.
pub(crate) fn check(bytes: &[u8]) -> Result<(u64, &[u8]), BlockError> {
    if bytes.len() < HEADER_BYTES {
        return Err(BlockError::Truncated {
            length: bytes.len(),
        });
    }
    if !bytes.starts_with(MAGIC_POSITIONAL) && !has_schema(bytes) && !bytes.starts_with(MAGIC_CBOR)
    {
        return Err(BlockError::NoBlock);
    }
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
    let payload = &bytes[HEADER_BYTES..];
    if word(12) != payload.len() as u64 {
        return Err(BlockError::Truncated {
            length: bytes.len(),
        });
    }
    let (expected, found) = (word(20), checksum(bytes));
    if expected != found {
        return Err(BlockError::Checksum { expected, found });
    }
    Ok((word(4), payload))
}

/// Returns whether the payload includes a schema, and must be read with
/// [`schema_codec::from_bytes`].
pub(crate) fn has_schema(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC_WITH_SCHEMA)
}

/// Computes a block's checksum. It covers the magic number only in `RDB3`.
fn checksum(bytes: &[u8]) -> u64 {
    let start = if has_schema(bytes) { 0 } else { 4 };
    XxHash3_64::oneshot(&bytes[start..20])
        ^ XxHash3_64::oneshot(&bytes[HEADER_BYTES..]).rotate_left(1)
}

const MAGIC_POSITIONAL: &[u8; 4] = b"RDB1";
const MAGIC_CBOR: &[u8; 4] = b"RDB2";
const MAGIC_WITH_SCHEMA: &[u8; 4] = b"RDB3";
pub(crate) const HEADER_BYTES: usize = 28;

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
    fn released_format_is_read_and_written() {
        let bytes = b"RDB1\x01\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x9dej[\x19RI\xae\xac\x02\x03one";
        let values = vec![(300u32, "one".to_owned())];
        assert_eq!(encode(&values), bytes);
        assert_eq!(decode(bytes), Ok(values));
        assert_eq!(digest(bytes).to_le_bytes(), bytes[20..28]);
    }

    #[test]
    fn released_cbor_is_read() {
        // The test vector is from RFC 8949, appendix A.
        let bytes = [&[0; HEADER_BYTES][..], b"\xa2\x61a\x01\x61b\x82\x02\x03"].concat();
        let expected = serde_json::json!({"a": 1, "b": [2, 3]});
        assert_eq!(
            decode(&with_header(bytes, MAGIC_CBOR, 1)),
            Ok(vec![expected])
        );
    }

    #[test]
    fn forged_count_of_empty_values_is_refused() {
        let count = u64::MAX;
        for payload in [0, 1] {
            let mut bytes = positional_block(vec![0; HEADER_BYTES + payload], 0);
            bytes[4..12].copy_from_slice(&count.to_le_bytes());
            let checksum = checksum(&bytes);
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
