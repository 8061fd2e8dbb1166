//! Stores the values of an in-memory state: a little-endian length, then the encoded value.

use std::any::type_name;
use std::io::{self, ErrorKind, Read, Write};
use std::slice;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decode_with_error_message;

/// Set in the length if the value has a schema. Otherwise it is in postcard's format.
const HAS_SCHEMA: u64 = 1 << 63;

/// Writes a value with its schema, through a copy in memory. Write large collections in chunks.
///
/// # Errors
///
/// If `output` fails, or [`restore_value`] could not read the value back.
pub fn save_value<T: Serialize + DeserializeOwned>(
    value: &T,
    output: &mut dyn Write,
) -> io::Result<()> {
    let bytes = schema_codec::to_bytes(slice::from_ref(value)).map_err(io::Error::other)?;
    output.write_all(&(bytes.len() as u64 | HAS_SCHEMA).to_le_bytes())?;
    output.write_all(&bytes)
}

/// Reads a value that [`save_value`] wrote, and [migrates](schema_codec#schema-evolution) it if its
/// type has changed.
///
/// # Errors
///
/// If `input` fails, or the value cannot become a `T` without loss.
pub fn restore_value<T: Serialize + DeserializeOwned>(input: &mut dyn Read) -> io::Result<T> {
    let mut header = [0; 8];
    let mut bytes = Vec::new();
    input.read_exact(&mut header)?;
    let header = u64::from_le_bytes(header);
    input.take(header & !HAS_SCHEMA).read_to_end(&mut bytes)?;
    if header & HAS_SCHEMA == 0 {
        return decode_with_error_message(&bytes).map_err(io::Error::other);
    }
    let mut values = schema_codec::from_bytes(&bytes)
        .map_err(|error| io::Error::other(format!("`{}`: {error}", type_name::<T>())))?;
    values.pop().ok_or_else(|| ErrorKind::InvalidData.into())
}
