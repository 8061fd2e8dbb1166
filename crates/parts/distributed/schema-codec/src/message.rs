//! Single values that each carry their schema, such as the commands in a log.

use alloc::vec::Vec;
use core::mem::{Discriminant, discriminant};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::batch::VERSION;
use crate::{Decoder, Encoder, FormatError, Run, Schema, SchemaError, take_positional};

/// The maximum number of cached schemas for reading, and the maximum length of each.
const SCHEMAS_MAX: usize = 64;
const SCHEMA_BYTES_MAX: usize = 4 << 10;

/// Encodes and decodes single values in the format of [`to_bytes`](crate::to_bytes), but builds and
/// checks each schema only once.
///
/// ```
/// use schema_codec::{MessageCodec, from_bytes};
///
/// let (mut old, mut new) = (MessageCodec::<Result<u32, ()>>::default(), MessageCodec::default());
/// for value in [Ok(1_000), Err(()), Ok(7), Err(())] {
///     let (bytes, migrated) = (old.encode(&value)?, value.map(i64::from));
///     assert_eq!(old.decode(&bytes)?, value);
///     assert_eq!(from_bytes(&bytes), Ok(vec![migrated]));
///     assert_eq!(new.decode(&bytes), Ok(migrated));
/// }
/// # Ok::<(), schema_codec::SchemaError>(())
/// ```
#[derive(Debug)]
pub struct MessageCodec<T> {
    /// An encoder for each enum variant, with the header of its messages. Separate encoders keep
    /// the schemas short.
    encoders: Vec<(Discriminant<T>, Encoder, Vec<u8>)>,
    /// The cache of schemas for decoding. Each entry holds a message header, the schema parsed from
    /// it, and whether `T` is known to match that schema.
    schemas: Vec<(Vec<u8>, Schema, bool)>,
}

impl<T> Default for MessageCodec<T> {
    fn default() -> Self {
        Self {
            encoders: Vec::new(),
            schemas: Vec::new(),
        }
    }
}

impl<T: Serialize + DeserializeOwned> MessageCodec<T> {
    /// Encodes a value. Its schema may also describe earlier values.
    ///
    /// # Errors
    ///
    /// Those of [`to_bytes`](crate::to_bytes).
    pub fn encode(&mut self, value: &T) -> Result<Vec<u8>, SchemaError> {
        let variant = discriminant(value);
        let at = self
            .encoders
            .iter()
            .position(|(known, ..)| *known == variant)
            .unwrap_or_else(|| {
                self.encoders
                    .push((variant, Encoder::verified::<T>(), Vec::new()));
                self.encoders.len() - 1
            });
        let ((_, encoder, header), mut run) = (&mut self.encoders[at], Run::default());
        let (mut bytes, revision) = (Vec::with_capacity(header.len() + 64), encoder.revision);
        bytes.extend_from_slice(header);
        if let Err(error) = encoder.write(value, &mut run, &mut bytes) {
            self.encoders.swap_remove(at);
            return Err(error);
        }
        if header.is_empty() || encoder.revision != revision {
            let outdated = ..header.len();
            *header = Vec::from([VERSION]);
            encoder.write_schema(header);
            // The number of values, and a placeholder for the number of unflagged ones.
            header.extend([1, 0]);
            bytes.splice(outdated, header.iter().copied());
        }
        bytes[header.len() - 1] = u8::from(run.unflagged() > 0);
        Ok(bytes)
    }

    /// Decodes a value, and migrates it if its type has changed.
    ///
    /// # Errors
    ///
    /// Those of [`from_bytes`](crate::from_bytes), and any number of values but one.
    pub fn decode(&mut self, bytes: &[u8]) -> Result<T, SchemaError> {
        let known = self
            .schemas
            .iter()
            .position(|(header, ..)| bytes.starts_with(header));
        let at = known.map_or_else(|| self.add_schema(bytes), Ok)?;
        let (header, schema, is_positional) = &mut self.schemas[at];
        let [1, unflagged @ (0 | 1), body @ ..] = &bytes[header.len()..] else {
            return Err(FormatError::Form.into());
        };
        let mut rest = body;
        if *is_positional
            && *unflagged == 1
            && let Ok(value) = take_positional(&mut rest)
            && rest.is_empty()
        {
            return Ok(value);
        }
        let (mut decoder, mut rest) = (Decoder::new(schema, "value"), body);
        let value = decoder.read(&mut rest, &mut u32::from(*unflagged))?;
        *is_positional = decoder.is_positional();
        rest.is_empty()
            .then_some(value)
            .ok_or_else(|| FormatError::Form.into())
    }

    fn add_schema(&mut self, bytes: &[u8]) -> Result<usize, SchemaError> {
        let mut rest = bytes.strip_prefix(&[VERSION]).ok_or(FormatError::Magic)?;
        let schema = take_positional(&mut rest)?;
        self.schemas
            .retain(|(header, ..)| header.len() <= SCHEMA_BYTES_MAX);
        if self.schemas.len() == SCHEMAS_MAX {
            self.schemas.remove(0);
        }
        self.schemas
            .push((bytes[..bytes.len() - rest.len()].to_vec(), schema, false));
        Ok(self.schemas.len() - 1)
    }
}
