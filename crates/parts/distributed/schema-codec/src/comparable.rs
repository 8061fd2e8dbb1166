//! Bytes that are equal for equal values, even if serde hides a hash table in them.

use alloc::vec::Vec;
use core::any::type_name;
use core::slice;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::access::Members;
use crate::error::Error;
use crate::graph::Kind;
use crate::reader::Reader;
use crate::value::Value;
use crate::writer::length_prefixed;
use crate::{Encoder, SchemaError, batch, ser};

/// The result of [`to_comparable_bytes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparable {
    /// The result of [`to_canonical_bytes`](crate::to_canonical_bytes) for this one value.
    Canonical(Vec<u8>),
    /// The value has a map whose type serde hides, as `flatten` does. The bytes list the entries of
    /// all its maps in sorted order, and cannot be decoded.
    Sorted(Vec<u8>),
}

/// Returns bytes for hashing or comparing a value. They do not depend on the order of its hash
/// tables, including flattened ones.
///
/// # Errors
///
/// Those of [`to_canonical_bytes`](crate::to_canonical_bytes).
pub fn to_comparable_bytes<T>(value: &T) -> Result<Comparable, SchemaError>
where
    T: Serialize + DeserializeOwned,
{
    write(Encoder::canonical::<T>(), value)
}

/// Returns the same bytes as [`to_comparable_bytes`], without reading the value back.
///
/// # Errors
///
/// A value that cannot be serialized.
pub fn to_comparable_bytes_unchecked<T: Serialize>(value: &T) -> Result<Comparable, SchemaError> {
    let mut encoder = Encoder::default();
    encoder.schema.is_canonical = true;
    write(encoder, value)
}

fn write<T: Serialize>(mut encoder: Encoder, value: &T) -> Result<Comparable, SchemaError> {
    let mut bytes = batch::write(&mut encoder, slice::from_ref(value))?;
    if !encoder.schema.has_unsorted_map {
        return Ok(Comparable::Canonical(bytes));
    }
    let mut sorted = Vec::with_capacity(bytes.len());
    bytes.clear();
    ser::write(value, &mut encoder.schema, true, &mut bytes)
        .and_then(|()| {
            let mut reader = Reader::from_parts(&encoder.schema, &bytes, true);
            write_sorted(&mut reader, 0, &mut sorted)
        })
        .map_err(|error| error.into_unreadable_type_error(type_name::<T>()))?;
    Ok(Comparable::Sorted(sorted))
}

/// Copies a value with names in place of the schema's numbers, which depend on the order of the
/// entries. The recursion depth is bounded, because the encoder refuses deeper values.
fn write_sorted(reader: &mut Reader<'_>, id: usize, out: &mut Vec<u8>) -> Result<(), Error> {
    let node = reader.node(id)?;
    out.push(node.kind as u8);
    match node.kind {
        Kind::Option if reader.flag()? => {
            out.push(1);
            let member = node.members.first().ok_or_else(Error::corrupt_data)?;
            write_sorted(reader, member.node, out)?;
        }
        Kind::Option => out.push(0),
        Kind::Enum => {
            let variant = reader.variant(node)?;
            length_prefixed(out, variant.name.as_bytes());
            write_sorted(reader, variant.node, out)?;
        }
        Kind::Map => {
            let (mut members, mut entries) = (Members::new(reader, node)?, Vec::new());
            while let Some(key) = members.next()? {
                let mut entry = Vec::from([1]);
                write_sorted(members.reader, key.node, &mut entry)?;
                let value = members.next()?.ok_or_else(Error::corrupt_data)?;
                write_sorted(members.reader, value.node, &mut entry)?;
                entries.push(entry);
            }
            entries.sort_unstable();
            out.extend(entries.into_iter().flatten().chain([0]));
        }
        Kind::Sequence | Kind::Tuple | Kind::Struct => {
            let mut members = Members::new(reader, node)?;
            while let Some(member) = members.next()? {
                out.push(1);
                length_prefixed(out, member.name.as_bytes());
                write_sorted(members.reader, member.node, out)?;
            }
            out.push(0);
        }
        kind => {
            let start = reader.rest;
            Value::parse_scalar(reader, kind)?;
            out.extend_from_slice(&start[..start.len() - reader.rest.len()]);
        }
    }
    Ok(())
}
