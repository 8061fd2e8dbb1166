//! Writes a series of values that share a schema.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::any::type_name;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::compare::Tolerance;
use crate::error::Error;
use crate::reader::{Matching, Reader};
use crate::round_trip::RoundTrip;
use crate::ser::{write, write_known};
use crate::{Decoder, Schema, SchemaError, take_positional};

/// A series of encoded values. Once one value needs the tagged form, it and all later values begin
/// with a flag that gives their form. Most types therefore need no flags.
#[derive(Clone, Copy, Debug, Default)]
pub struct Run {
    unflagged: u32,
    has_flags: bool,
}

impl Run {
    /// Returns the number of leading values that have no form flag. Store it with the values,
    /// because [`Decoder::read`] needs it.
    #[must_use]
    pub fn unflagged(self) -> u32 {
        self.unflagged
    }

    /// Appends a value that [`Encoder::write_single`] has already encoded to this run's bytes in
    /// `out`.
    #[inline]
    pub fn append(&mut self, single: &[u8], out: &mut Vec<u8>) {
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

type ReadBack = fn(&mut RoundTrip, &mut Reader<'_>, Tolerance) -> Result<(), Error>;

/// Writes values of one type and collects their schema. The default encoder reads nothing back.
///
/// ```
/// use schema_codec::{Decoder, Encoder, Run, take_positional};
///
/// let (mut encoder, mut run) = (Encoder::verified::<u32>(), Run::default());
/// let (mut header, mut body) = (Vec::new(), Vec::new());
/// encoder.write(&1_000u32, &mut run, &mut body)?;
/// encoder.write_schema(&mut header);
///
/// let schema = take_positional(&mut &header[..])?;
/// let cents: i64 = Decoder::new(&schema, "cents").read(&mut &body[..], &mut run.unflagged())?;
/// assert_eq!(cents, 1_000);
/// # Ok::<(), schema_codec::SchemaError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Encoder {
    pub(crate) schema: Schema,
    read_back: Option<ReadBack>,
    /// The state for reading values back. It is dropped when the schema grows.
    round_trip: Option<Box<RoundTrip>>,
    /// Whether every value must be verified, because a successful read depends on the value's data,
    /// and not only on its schema.
    verifies_all: bool,
    /// Whether some value could be read back only by position, not by name.
    is_asymmetric: bool,
    /// Whether a value has been refused. The schema may then contain parts of that value, so all
    /// later values must be verified.
    has_failed: bool,
    /// Whether all values of the type have the same structure, which the schema already describes.
    is_known: bool,
    /// A counter that is incremented whenever the schema may have changed.
    pub(crate) revision: u64,
}

impl Encoder {
    /// An encoder that [checks](crate#checks) that `T` reads its values back.
    #[must_use]
    pub fn verified<T: Serialize + DeserializeOwned>() -> Self {
        Self {
            read_back: Some(|round_trip, reader, tolerance| {
                round_trip.read::<T>(reader, tolerance).map(drop)
            }),
            ..Self::default()
        }
    }

    pub(crate) fn canonical<T: Serialize + DeserializeOwned>() -> Self {
        let mut encoder = Self::verified::<T>();
        encoder.schema.is_canonical = true;
        encoder
    }

    /// Encodes `value`, and appends it to `out` as the next value of `run`.
    ///
    /// # Errors
    ///
    /// A value that cannot be serialized or read back; `out` may then contain a part of it.
    #[inline]
    pub fn write<T: Serialize>(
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
        self.write_and_update_schema(value, run, out)
    }

    #[inline(never)]
    fn write_and_update_schema<T: Serialize>(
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
        if tagged || self.verifies_all || self.schema.is_unverified() {
            let result = self.retag_and_verify(value, tagged, start, run, out);
            self.revision += 1;
            self.has_failed |= result.is_err();
            (self.schema.has_grown, self.schema.has_new_skip) = (self.has_failed, false);
            result.map_err(|error| error.into_unreadable_type_error(type_name::<T>()))?;
        }
        run.unflagged += u32::from(!run.has_flags);
        Ok(())
    }

    /// The slow path of a write. Encodes the value at `start` again if it needs the tagged form,
    /// and verifies it if necessary.
    #[cold]
    fn retag_and_verify<T: Serialize>(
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
            self.round_trip = None;
        }
        match self.read_back {
            Some(read_back) if self.schema.is_unverified() || self.verifies_all => {
                self.verify(read_back, bytes, tagged)?;
            }
            None if self.schema.is_unverified() => {
                self.is_known |= self.schema.describes_builtin(type_name::<T>());
            }
            _ => {}
        }
        Ok(())
    }

    fn verify(&mut self, read_back: ReadBack, bytes: &[u8], tagged: bool) -> Result<(), Error> {
        let mut reader = Reader::from_parts(&self.schema, bytes, tagged);
        let tolerance = if self.schema.is_canonical {
            Tolerance::Exact
        } else {
            Tolerance::SameType
        };
        read_back(
            self.round_trip.get_or_insert_default(),
            &mut reader,
            tolerance,
        )?;
        if !reader.rest.is_empty() {
            return Err(Error::new("only a part of it is read"));
        }
        self.is_asymmetric |= reader.matching == Matching::ByPosition;
        self.verifies_all |= reader.is_buffered || !reader.ignored.is_empty();
        self.is_known |= reader.has_matched_whole_type();
        Ok(())
    }

    /// Writes a value for [`read_single`](Self::read_single). Equal values without hash tables
    /// give equal bytes.
    ///
    /// # Errors
    ///
    /// Those of [`write`](Self::write).
    pub fn write_single<T: Serialize>(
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

    /// Reads a value that this encoder has written with [`write_single`](Self::write_single).
    ///
    /// # Errors
    ///
    /// Damaged bytes.
    pub fn read_single<T: Serialize + DeserializeOwned>(
        &self,
        bytes: &[u8],
    ) -> Result<T, SchemaError> {
        if self.is_known
            && let [COMPACT, value @ ..] = bytes
        {
            return Ok(take_positional(&mut &*value)?);
        }
        let mut decoder = Decoder::new(&self.schema, "value");
        // Try reading without checks first, because the value was verified when it was written.
        if !self.is_asymmetric
            && let Ok(value) = decoder.read_unchecked(&mut &*bytes, &mut 0)
        {
            return Ok(value);
        }
        decoder.read(&mut &*bytes, &mut 0)
    }

    /// Appends the [`Schema`] of all values so far, for [`take_positional`].
    pub fn write_schema(&self, out: &mut Vec<u8>) {
        postcard::to_extend(&self.schema, out).expect("all lengths in a schema are known");
    }
}

const COMPACT: u8 = 0;
const TAGGED: u8 = 1;
