//! Rows: self-contained encoded values, for data that is read only by the build that wrote it.
//!
//! A row is either a zero byte followed by the value in positional form, or a length followed by a
//! batch that holds one value and its schema.

use alloc::vec::Vec;
use core::any::type_name;
use core::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::positional::{Branches, write};
use crate::writer::length_prefixed;
use crate::{
    FormatError, SchemaError, TextTypes, from_bytes, take_positional_with, to_canonical_bytes,
};

/// Encodes values as rows, which can be moved, reordered and decoded one by one. A row must be
/// decoded as the type that wrote it.
///
/// The bytes depend only on the value. Reuse an encoder, because it reads a value back to verify it
/// only if the value has a variant, a `Some` or a non-empty collection where no earlier value had
/// one. A value that needs a schema, such as an untagged enum, carries its own copy, and is much
/// slower than in a batch.
///
/// ```
/// use schema_codec::{RowEncoder, take_row};
///
/// let (mut encoder, mut bytes) = (RowEncoder::new(), Vec::new());
/// encoder.append(&Some(7u64), &mut bytes)?;
/// let second = bytes.len();
/// encoder.append(&Some(300), &mut bytes)?;
/// assert_eq!(take_row::<Option<u64>>(&mut &bytes[second..])?, Some(300));
/// # Ok::<(), schema_codec::SchemaError>(())
/// ```
pub struct RowEncoder<T> {
    branches: Branches,
    read_back: fn(&mut &[u8]) -> Option<T>,
}

impl<T: Serialize + DeserializeOwned> RowEncoder<T> {
    /// Creates an encoder without allocating.
    #[must_use]
    pub fn new() -> Self {
        Self::with_text_types::<()>()
    }

    /// Creates an encoder for the values that [`take_positional_with`] reads with `X`.
    /// Use it only with [`Self::append_positional`].
    #[must_use]
    pub fn with_text_types<X: TextTypes>() -> Self {
        Self {
            branches: Branches::new(type_name::<T>()),
            read_back: |rest| take_positional_with::<T, X>(rest).ok(),
        }
    }

    /// Appends a row for [`take_row`].
    ///
    /// # Errors
    ///
    /// Those of [`to_canonical_bytes`]; `out` is then unchanged.
    #[inline]
    pub fn append(&mut self, value: &T, out: &mut Vec<u8>) -> Result<(), SchemaError> {
        out.push(POSITIONAL);
        if !self.append_positional(value, out) {
            out.pop();
            length_prefixed(out, &to_canonical_bytes(core::slice::from_ref(value))?);
        }
        Ok(())
    }

    /// Appends a value for [`take_positional`], in postcard's encoding. Returns `false` and leaves
    /// `out` unchanged if the value needs a schema.
    #[inline]
    #[must_use]
    pub fn append_positional(&mut self, value: &T, out: &mut Vec<u8>) -> bool {
        let start = out.len();
        let is_readable = write(value, &mut self.branches, out).is_ok()
            && (self.branches.are_verified() || self.verify(&out[start..]));
        if !is_readable {
            self.branches.discard_pending();
            out.truncate(start);
        }
        is_readable
    }

    #[cold]
    fn verify(&mut self, bytes: &[u8]) -> bool {
        let (mut rest, mut again) = (bytes, Vec::new());
        let is_equal = (self.read_back)(&mut rest).is_some_and(|copy| {
            rest.is_empty()
                && write(&copy, &mut self.branches, &mut again).is_ok()
                && again == bytes
        });
        if is_equal {
            self.branches.mark_pending_verified();
        }
        is_equal
    }
}

impl<T: Serialize + DeserializeOwned> Default for RowEncoder<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> fmt::Debug for RowEncoder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RowEncoder<{}>", type_name::<T>())
    }
}

/// Reads the row at the start of `rest`, and advances past it.
///
/// # Errors
///
/// Bytes that are no row. A row of another type is not reliably detected.
#[inline]
pub fn take_row<T: Serialize + DeserializeOwned>(rest: &mut &[u8]) -> Result<T, SchemaError> {
    if let [POSITIONAL, value @ ..] = *rest {
        *rest = value;
        return Ok(take_positional(rest)?);
    }
    take_with_schema(rest)
}

#[cold]
fn take_with_schema<T: Serialize + DeserializeOwned>(rest: &mut &[u8]) -> Result<T, SchemaError> {
    let length: usize = take_positional(rest)?;
    let batch = rest.split_off(..length).ok_or(FormatError::Form)?;
    let [value] = from_bytes(batch)?
        .try_into()
        .map_err(|_| FormatError::Form)?;
    Ok(value)
}

/// Reads a value in postcard's encoding from the start of `rest`, and advances past it.
///
/// # Errors
///
/// Bytes that are no such value, or one that is nested too deeply; `rest` is then unchanged.
#[inline]
pub fn take_positional<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, FormatError> {
    take_positional_with::<T, ()>(rest)
}

const POSITIONAL: u8 = 0;
