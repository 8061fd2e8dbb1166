//! Proves that reading a value has lost nothing, by encoding the result again.

use alloc::vec::Vec;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Schema;
use crate::compare::{Comparison, Tolerance};
use crate::de::deserialize;
use crate::error::Error;
use crate::reader::{Matching, Reader, Result};
use crate::ser::write;
use crate::value::Value;

/// Encodes decoded values again, to compare them with the stored bytes. Each instance serves one
/// stored schema.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoundTrip {
    /// The stored schema, extended with the nodes that the current type adds. A schema only grows,
    /// so equal bytes represent the same value in both schemas.
    schema: Option<Schema>,
    bytes: Vec<u8>,
    tagged: bool,
}

impl RoundTrip {
    /// Reads the next value, and refuses it if it differs from the stored one beyond `tolerance`.
    pub(crate) fn read<T: Serialize + DeserializeOwned>(
        &mut self,
        reader: &mut Reader<'_>,
        tolerance: Tolerance,
    ) -> Result<T> {
        let start = reader.rest;
        self.read_and_check(reader, Matching::ByName, tolerance)
            .or_else(|error| {
                // Retry, matching fields by position. The type may be unchanged but use different
                // names or kinds for reading and writing, as with `rename(deserialize = ..)`.
                // Accept the retry only if the value that it reads is exactly the stored one.
                (reader.rest, reader.may_differ) = (start, true);
                self.read_and_check(reader, Matching::ByPosition, Tolerance::Exact)
                    .map_err(|_| error)
            })
    }

    fn read_and_check<T: Serialize + DeserializeOwned>(
        &mut self,
        reader: &mut Reader<'_>,
        matching: Matching,
        tolerance: Tolerance,
    ) -> Result<T> {
        let start = reader.rest;
        let value = deserialize(reader, matching)?;
        if reader.may_lose || tolerance == Tolerance::Exact {
            let stored = &start[..start.len() - reader.rest.len()];
            if !self.reproduces(&value, reader, stored)? {
                self.compare_with_stored(reader, stored, tolerance, |reader| {
                    deserialize::<T>(reader, Matching::ByName).map(drop)
                })?;
            }
        }
        Ok(value)
    }

    /// Encodes `value` again, and returns whether the result equals `stored`, the bytes that
    /// `reader` has just read.
    pub(crate) fn reproduces<T: Serialize>(
        &mut self,
        value: &T,
        reader: &Reader<'_>,
        stored: &[u8],
    ) -> Result<bool> {
        if self.schema.is_none() && !reader.schema.is_valid() {
            return Err(Error::corrupt_data());
        }
        let schema = self.schema.get_or_insert_with(|| reader.schema.clone());
        self.bytes.clear();
        self.tagged = reader.tagged || write(value, schema, false, &mut self.bytes).is_err();
        if self.tagged {
            self.bytes.clear();
            write(value, schema, true, &mut self.bytes)?;
        }
        Ok(self.tagged == reader.tagged && self.bytes == stored)
    }

    fn compare_with_stored<'de>(
        &self,
        reader: &Reader<'de>,
        stored: &'de [u8],
        tolerance: Tolerance,
        read_again: fn(&mut Reader<'_>) -> Result<()>,
    ) -> Result<()> {
        let schema = self.schema.as_ref().unwrap_or(reader.schema);
        let old = Value::parse(
            &mut Reader::from_parts(reader.schema, stored, reader.tagged),
            0,
        )?;
        let new = Value::parse(&mut Reader::from_parts(schema, &self.bytes, self.tagged), 0)?;
        // Probe whether the enum declares a stored name, because serde does not reveal aliases. An
        // enum that rejects a garbled name has no catch-all variant, so it must have recognized the
        // stored name.
        let is_variant = |name: &str| {
            let mut probe = Reader::from_parts(reader.schema, stored, reader.tagged);
            probe.garbled = Some(name);
            read_again(&mut probe).is_err_and(|error| error.is_unknown_variant())
        };
        Comparison::new(reader, schema, tolerance, &is_variant).run(&old, &new)
    }
}
