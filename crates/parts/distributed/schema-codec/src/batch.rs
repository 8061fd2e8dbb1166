//! Encodes a slice of values together with its schema.
//!
//! A batch consists of the format version, the schema, the number of values, the number of leading
//! values that have no form flag, and the values.

use alloc::vec::Vec;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::reader::{EMPTY_VALUES_MAX, PREALLOCATED_MAX};
use crate::writer::varint;
use crate::{Decoder, Encoder, FormatError, Run, SchemaError, take_positional};

/// Encodes values with their schema.
///
/// # Errors
///
/// A value that cannot be serialized, or that its own type does not [read back](crate#checks).
pub fn to_bytes<T: Serialize + DeserializeOwned>(values: &[T]) -> Result<Vec<u8>, SchemaError> {
    write(&mut Encoder::verified::<T>(), values)
}

/// Like [`to_bytes`], for a caller that decodes the result itself before relying on it.
///
/// # Errors
///
/// A value that cannot be serialized.
pub fn to_bytes_unchecked<T: Serialize>(values: &[T]) -> Result<Vec<u8>, SchemaError> {
    write(&mut Encoder::default(), values)
}

/// Like [`to_bytes`], but sorts hash tables, so that equal values give equal bytes.
///
/// # Errors
///
/// Those of [`to_bytes`], and a value that `skip_deserializing` would change.
pub fn to_canonical_bytes<T>(values: &[T]) -> Result<Vec<u8>, SchemaError>
where
    T: Serialize + DeserializeOwned,
{
    write(&mut Encoder::canonical::<T>(), values)
}

pub(crate) fn write<T: Serialize>(
    encoder: &mut Encoder,
    values: &[T],
) -> Result<Vec<u8>, SchemaError> {
    let (mut run, mut body) = (Run::default(), Vec::with_capacity(size_of_val(values)));
    for value in values {
        encoder.write(value, &mut run, &mut body)?;
    }
    let mut bytes = Vec::from([VERSION]);
    encoder.write_schema(&mut bytes);
    varint(&mut bytes, values.len() as u64);
    varint(&mut bytes, run.unflagged().into());
    bytes.extend(body);
    Ok(bytes)
}

/// Decodes the result of [`to_bytes`], and migrates the values if their type has changed.
///
/// # Errors
///
/// Bytes in another format, or a change that cannot be [migrated](crate#schema-evolution).
pub fn from_bytes<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, SchemaError> {
    read(bytes, |decoder, rest, unflagged| {
        decoder.read(rest, unflagged)
    })
}

/// Like [`from_bytes`], for types without `Serialize`. Values cannot be compared with the stored
/// ones, so a migration may lose data in sets, maps, moved fields and types that serde buffers.
///
/// # Errors
///
/// Bytes in another format, or a type that contradicts the schema.
pub fn from_bytes_unchecked<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, SchemaError> {
    read(bytes, |decoder, rest, unflagged| {
        decoder.read_unchecked(rest, unflagged)
    })
}

fn read<T: DeserializeOwned>(
    bytes: &[u8],
    next: impl for<'de> Fn(&mut Decoder<'de>, &mut &'de [u8], &mut u32) -> Result<T, SchemaError>,
) -> Result<Vec<T>, SchemaError> {
    let mut rest = bytes.strip_prefix(&[VERSION]).ok_or(FormatError::Magic)?;
    let schema = take_positional(&mut rest)?;
    let (count, mut unflagged): (usize, u32) = take_positional(&mut rest)?;
    if count > rest.len().max(EMPTY_VALUES_MAX) {
        return Err(FormatError::Form.into());
    }
    let mut decoder = Decoder::new(&schema, "record");
    let mut values = Vec::with_capacity(count.min(PREALLOCATED_MAX));
    while values.len() < count {
        values.push(next(&mut decoder, &mut rest, &mut unflagged)?);
        if decoder.is_positional() {
            let (before, mut bytes) = (values.len(), rest);
            for _ in 0..(count - before).min(unflagged as usize) {
                // On failure, fall back to the decoder, whose error names the field.
                let Ok(value) = take_positional(&mut bytes) else {
                    break;
                };
                values.push(value);
            }
            unflagged -= u32::try_from(values.len() - before).unwrap_or(unflagged);
            rest = bytes;
        }
    }
    if !rest.is_empty() {
        return Err(FormatError::Form.into());
    }
    Ok(values)
}

pub(crate) const VERSION: u8 = 1;
