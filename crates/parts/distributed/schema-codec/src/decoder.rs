//! Reads a series of values that share a schema.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::compare::Tolerance;
use crate::de::deserialize;
use crate::error::Error;
use crate::reader::{Matching, Reader, Result as ReadResult};
use crate::round_trip::RoundTrip;
use crate::{Schema, SchemaError, take_positional};

/// Reads the values of an [`Encoder`](crate::Encoder), all as the same type.
#[derive(Debug)]
pub struct Decoder<'de> {
    reader: Reader<'de>,
    root: &'static str,
    is_positional: bool,
    round_trip: RoundTrip,
}

impl<'de> Decoder<'de> {
    /// Creates a decoder. `root` is the first name in the paths of its errors.
    #[must_use]
    pub fn new(schema: &'de Schema, root: &'static str) -> Self {
        Self {
            reader: Reader::new(schema),
            root,
            is_positional: false,
            round_trip: RoundTrip::default(),
        }
    }

    /// Whether the type has matched the schema, so that [`take_positional`] can read the remaining
    /// unflagged values.
    #[inline]
    #[must_use]
    pub fn is_positional(&self) -> bool {
        self.is_positional
    }

    /// Reads the next value of a [`Run`](crate::Run), where `unflagged` is the number of remaining
    /// values that have no form flag.
    ///
    /// # Errors
    ///
    /// Damaged bytes, or a change that cannot be [migrated](crate#schema-evolution).
    #[inline]
    pub fn read<T: Serialize + DeserializeOwned>(
        &mut self,
        rest: &mut &'de [u8],
        unflagged: &mut u32,
    ) -> Result<T, SchemaError> {
        if self.is_positional
            && *unflagged > 0
            && let Ok(value) = take_positional(rest)
        {
            *unflagged -= 1;
            return Ok(value);
        }
        self.read_by_schema(rest, unflagged, |this| {
            this.round_trip.read(&mut this.reader, Tolerance::Migration)
        })
    }

    pub(crate) fn read_unchecked<T: DeserializeOwned>(
        &mut self,
        rest: &mut &'de [u8],
        unflagged: &mut u32,
    ) -> Result<T, SchemaError> {
        self.read_by_schema(rest, unflagged, |this| {
            let value = deserialize(&mut this.reader, Matching::Unchecked);
            this.reader.may_lose = false;
            value
        })
    }

    #[inline(never)]
    fn read_by_schema<T>(
        &mut self,
        rest: &mut &'de [u8],
        unflagged: &mut u32,
        read: impl FnOnce(&mut Self) -> ReadResult<T>,
    ) -> Result<T, SchemaError> {
        let root = self.root;
        let locate = |error: Error| error.into_error_under_root(root);
        self.reader.rest = rest;
        self.reader.tagged = *unflagged == 0 && self.reader.flag().map_err(locate)?;
        let value = read(self).map_err(locate)?;
        self.is_positional =
            self.reader.has_matched_whole_type() && !self.reader.may_lose && !self.reader.has_set;
        (*rest, *unflagged) = (self.reader.rest, unflagged.saturating_sub(1));
        Ok(value)
    }

    /// Like [`read`](Self::read), but refuses every migration: a changed key may belong to another
    /// partition, or be equal to another key.
    ///
    /// # Errors
    ///
    /// Damaged bytes, or a key that is no longer encoded as it was stored.
    #[inline]
    pub fn read_key<T: Serialize + DeserializeOwned>(
        &mut self,
        rest: &mut &'de [u8],
        unflagged: &mut u32,
    ) -> Result<T, SchemaError> {
        let (before, flag) = (*rest, usize::from(*unflagged == 0));
        let key = self.read(rest, unflagged)?;
        if self.reader.may_differ || self.reader.may_lose || self.reader.has_set {
            let stored = &before[flag..before.len() - rest.len()];
            if !self
                .round_trip
                .reproduces(&key, &self.reader, stored)
                .unwrap_or(false)
            {
                let error = Error::new("its type has changed, and keys cannot be migrated");
                return Err(error.into_error_under_root(self.root));
            }
        }
        Ok(key)
    }
}
