//! Writes and reads series of values that share a schema.

use alloc::vec::Vec;
use core::any::type_name;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::de::Stored;
use super::error::{Error, SchemaError};
use super::graph::Schema;
use super::reader::Reader;
use super::ser::{write, write_known};
use crate::StateError;

/// A series of encoded values. From the first one in the tagged form on, each begins with a flag
/// for its form, so most types need no flags.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Run {
    /// The number of values before the first flag.
    pub(crate) unflagged: u32,
    has_flags: bool,
}

#[cfg(feature = "fjall")]
impl Run {
    /// Appends the result of [`Encoder::write_single`].
    pub(crate) fn append(&mut self, single: &[u8], out: &mut Vec<u8>) {
        match single {
            [COMPACT, value @ ..] if !self.has_flags => {
                self.unflagged += 1;
                out.extend(value);
            }
            _ => {
                self.has_flags = true;
                out.extend(single);
            }
        }
    }
}

type Verify = fn(&Schema, &[u8], bool) -> Result<bool, Error>;

/// Writes values of one type and collects their schema.
#[derive(Clone, Debug, Default)]
pub(crate) struct Encoder {
    schema: Schema,
    verify: Option<Verify>,
    /// The schema contains parts of a refused value, so all later values must be verified.
    has_failed: bool,
    /// The type has one fixed form, which the schema describes.
    is_known: bool,
}

impl Encoder {
    /// An encoder that reads back each value that adds to the schema.
    pub(crate) fn verified<T: Serialize + DeserializeOwned>() -> Self {
        Self {
            verify: Some(verify::<T>),
            ..Self::default()
        }
    }

    #[inline]
    pub(crate) fn write<T: Serialize>(
        &mut self,
        value: &T,
        run: &mut Run,
        out: &mut Vec<u8>,
    ) -> Result<(), SchemaError> {
        if self.is_known {
            let start = out.len();
            if run.has_flags {
                out.push(COMPACT);
            }
            if write_known(value, &mut self.schema, out).is_ok() {
                run.unflagged += u32::from(!run.has_flags);
                return Ok(());
            }
            out.truncate(start);
        }
        self.write_checked(value, run, out)
    }

    #[inline(never)]
    fn write_checked<T: Serialize>(
        &mut self,
        value: &T,
        run: &mut Run,
        out: &mut Vec<u8>,
    ) -> Result<(), SchemaError> {
        let start = out.len();
        if run.has_flags {
            out.push(COMPACT);
        }
        let tagged = write(value, &mut self.schema, false, out).is_err();
        if tagged || self.schema.is_unverified() {
            let result = self.finish_unusual(value, tagged, start, run, out);
            self.has_failed |= result.is_err();
            (self.schema.has_grown, self.schema.has_new_skip) = (self.has_failed, false);
            result.map_err(|error| error.unreadable(type_name::<T>()))?;
        }
        run.unflagged += u32::from(!run.has_flags);
        Ok(())
    }

    /// Rewrites the value at `start` if it needs tags, and verifies it if the schema has grown.
    #[cold]
    fn finish_unusual<T: Serialize>(
        &mut self,
        value: &T,
        tagged: bool,
        start: usize,
        run: &mut Run,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        if tagged {
            out.truncate(start);
            out.push(TAGGED);
            run.has_flags = true;
            write(value, &mut self.schema, true, out)?;
        }
        let bytes = &out[start + usize::from(run.has_flags)..];
        if self.schema.is_unverified() {
            self.is_known |= match self.verify {
                Some(verify) => verify(&self.schema, bytes, tagged)?,
                None => self.schema.describes_builtin(type_name::<T>()),
            };
        }
        Ok(())
    }

    /// Writes a value that can be read on its own. Equal values always give equal bytes.
    #[cfg(feature = "fjall")]
    pub(crate) fn write_single<T: Serialize>(
        &mut self,
        value: &T,
        out: &mut Vec<u8>,
    ) -> Result<(), SchemaError> {
        self.write(
            value,
            &mut Run {
                unflagged: 0,
                has_flags: true,
            },
            out,
        )
    }

    #[cfg(feature = "fjall")]
    pub(crate) fn read_single<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, SchemaError> {
        if self.is_known
            && let [COMPACT, value @ ..] = bytes
        {
            return Ok(take(&mut &*value)?);
        }
        Decoder::new(&self.schema, "value").read(&mut &*bytes, &mut 0)
    }

    pub(crate) fn write_schema(&self, out: &mut Vec<u8>) {
        // Writing to a vector does not fail, and all lengths are known.
        *out = postcard::to_extend(&self.schema, core::mem::take(out)).unwrap_or_default();
    }
}

/// Reads a value back; returns whether it has shown the whole type.
fn verify<T: Serialize + DeserializeOwned>(
    schema: &Schema,
    bytes: &[u8],
    tagged: bool,
) -> Result<bool, Error> {
    let mut reader = Reader::new(schema);
    (reader.rest, reader.tagged) = (bytes, tagged);
    let value = T::deserialize(Stored::new(&mut reader, 0)?)?;
    // An untagged enum may have chosen another variant.
    let mut again = Vec::new();
    let differs = reader.inferred
        && (write(&value, &mut schema.clone(), tagged, &mut again).is_err()
            || histogram(&again) != histogram(bytes));
    if differs || !reader.rest.is_empty() {
        return Err(Error::new("it is read as another value"));
    }
    Ok(reader.has_matched_whole_type())
}

/// A summary of bytes that does not depend on the order in which a hash map was written.
fn histogram(bytes: &[u8]) -> [usize; 256] {
    let mut counts = [0; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    counts
}

/// Reads the values of an [`Encoder`].
pub(crate) struct Decoder<'de> {
    schema: &'de Schema,
    reader: Reader<'de>,
    /// The first name in the paths of errors.
    root: &'static str,
    /// The type matches the schema, and postcard can read its compact form.
    is_known: bool,
    /// A copy of the schema and a buffer, for writing keys again.
    scratch: Option<(Schema, Vec<u8>)>,
}

impl<'de> Decoder<'de> {
    pub(crate) fn new(schema: &'de Schema, root: &'static str) -> Self {
        Self {
            schema,
            reader: Reader::new(schema),
            root,
            is_known: false,
            scratch: None,
        }
    }

    /// Whether [`take`] can read the values without a flag.
    #[inline]
    pub(crate) fn is_known(&self) -> bool {
        self.is_known
    }

    /// Reads the next value of a [`Run`], in which `unflagged` values without a flag are left.
    #[inline]
    pub(crate) fn read<T: DeserializeOwned>(
        &mut self,
        rest: &mut &'de [u8],
        unflagged: &mut u32,
    ) -> Result<T, SchemaError> {
        if self.is_known
            && *unflagged > 0
            && let Ok(value) = take(rest)
        {
            *unflagged -= 1;
            return Ok(value);
        }
        let value = self.read_checked(rest, *unflagged == 0);
        (*rest, *unflagged) = (self.reader.rest, unflagged.saturating_sub(1));
        value.map_err(|error| error.at_root(self.root))
    }

    #[inline(never)]
    fn read_checked<T: DeserializeOwned>(
        &mut self,
        rest: &'de [u8],
        has_flag: bool,
    ) -> Result<T, Error> {
        let reader = &mut self.reader;
        (reader.rest, reader.is_partial) = (rest, false);
        reader.tagged = has_flag && reader.flag()?;
        let value = T::deserialize(Stored::new(reader, 0)?)?;
        self.is_known = reader.has_matched_whole_type();
        Ok(value)
    }

    /// Like [`read`](Self::read), but refuses every migration: a changed key may belong to another
    /// key group, or be equal to another key.
    #[inline]
    pub(crate) fn read_key<T: Serialize + DeserializeOwned>(
        &mut self,
        rest: &mut &'de [u8],
        unflagged: &mut u32,
    ) -> Result<T, SchemaError> {
        let (before, flag) = (*rest, usize::from(*unflagged == 0));
        let key = self.read(rest, unflagged)?;
        if self.reader.may_differ {
            self.compare_key(&key, &before[flag..before.len() - rest.len()])?;
        }
        Ok(key)
    }

    fn compare_key<T: Serialize>(&mut self, key: &T, stored: &[u8]) -> Result<(), SchemaError> {
        if self.scratch.is_none() && !self.schema.is_valid() {
            return Err(StateError::Form.into());
        }
        let (schema, again) = self
            .scratch
            .get_or_insert_with(|| (self.schema.clone(), Vec::new()));
        again.clear();
        let written = write(key, schema, self.reader.tagged, again);
        if written.is_err() || schema.has_grown || again != stored {
            let error = Error::new("its type has changed, and keys cannot be migrated");
            return Err(error.at_root(self.root));
        }
        Ok(())
    }
}

/// Reads a header, or a value of a format without a schema, in postcard's encoding.
#[inline]
pub(crate) fn take<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, StateError> {
    let (value, after) = postcard::take_from_bytes(rest).map_err(|_| StateError::Form)?;
    *rest = after;
    Ok(value)
}

const COMPACT: u8 = 0;
const TAGGED: u8 = 1;
