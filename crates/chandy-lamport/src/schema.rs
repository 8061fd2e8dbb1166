//! A compact encoding for serde types that records their schema, so that a changed program can
//! read the values or refuse them.
//!
//! | change of the type | result |
//! |---|---|
//! | fields or variants reordered, variant added, type renamed or wrapped in a newtype | migrated |
//! | field added with `#[serde(default)]` or as an `Option` | migrated |
//! | field or variant renamed with `#[serde(alias)]` | migrated |
//! | field removed | migrated, unless another one is added: that may be a renamed field |
//! | number widened, unsigned to signed if the value fits, `T` to `Option<T>` | migrated |
//! | any other change that affects a stored value; any change of a stored key | refused |
//!
//! Elements of tuples have no names, so swapping two of the same type is not detected.
//!
//! ```
//! use chandy_lamport::schema::{from_bytes, to_bytes};
//!
//! let bytes = to_bytes(&[1_000u32])?;
//! assert_eq!(from_bytes::<i64>(&bytes)?, [1_000]);
//! assert!(from_bytes::<String>(&bytes).is_err());
//! # Ok::<(), chandy_lamport::schema::SchemaError>(())
//! ```

// The schema is collected from the values while they are written. Tracing the type instead, as
// serde-reflection does, fails for types that validate their input or call `deserialize_any`.
// Formats such as CBOR repeat the names of fields in every value.

mod access;
mod codec;
mod de;
mod error;
mod graph;
mod reader;
mod ser;
mod writer;

use alloc::vec::Vec;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use codec::{Decoder, Encoder, Run, take};
pub use error::SchemaError;

use crate::StateError;

/// Encodes values with their schema.
///
/// # Errors
///
/// A value that cannot be serialized, or that its own type cannot read back. The first value with
/// each field or variant is tested.
pub fn to_bytes<T: Serialize + DeserializeOwned>(values: &[T]) -> Result<Vec<u8>, SchemaError> {
    let (mut encoder, mut run) = (Encoder::verified::<T>(), Run::default());
    let mut body = Vec::with_capacity(size_of_val(values));
    for value in values {
        encoder.write(value, &mut run, &mut body)?;
    }
    let mut bytes = Vec::from([VERSION]);
    encoder.write_schema(&mut bytes);
    writer::varint(&mut bytes, values.len() as u64);
    writer::varint(&mut bytes, run.unflagged.into());
    bytes.extend(body);
    Ok(bytes)
}

/// Decodes the result of [`to_bytes`], and migrates the values if their type has changed.
///
/// # Errors
///
/// Bytes in another format, or a change that cannot be migrated.
pub fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, SchemaError> {
    let mut rest = bytes.strip_prefix(&[VERSION]).ok_or(StateError::Magic)?;
    let schema = take(&mut rest)?;
    let (count, mut unflagged): (usize, u32) = take(&mut rest)?;
    if count > rest.len().max(reader::EMPTY_VALUES_MAX) {
        return Err(StateError::Form.into());
    }
    let mut decoder = Decoder::new(&schema, "record");
    let mut values = Vec::with_capacity(count.min(reader::PREALLOCATED_MAX));
    while values.len() < count {
        values.push(decoder.read(&mut rest, &mut unflagged)?);
        if decoder.is_known() {
            let (before, mut bytes) = (values.len(), rest);
            for _ in 0..(count - before).min(unflagged as usize) {
                // The decoder repeats a failed read, and names the field.
                let Ok(value) = take(&mut bytes) else { break };
                values.push(value);
            }
            unflagged -= u32::try_from(values.len() - before).unwrap_or(unflagged);
            rest = bytes;
        }
    }
    if !rest.is_empty() {
        return Err(StateError::Form.into());
    }
    Ok(values)
}

const VERSION: u8 = 1;
