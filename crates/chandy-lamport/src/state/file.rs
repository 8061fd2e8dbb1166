//! State as the bytes of a snapshot's file.

use alloc::vec::Vec;
use core::hash::Hash;

pub use schema_codec::FormatError as StateError;
use schema_codec::{Decoder, Encoder, Run, SchemaError, take_positional as take};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::origin::{Origin, check_skipped};
use super::table::{KeyLocation, Keyed};

impl<K, V> Keyed<K, V>
where
    K: Hash + Eq + Clone + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned,
{
    /// Makes snapshots read back the first key and value with each field or variant, so that a type
    /// that could not be restored fails in
    /// [`Written::try_into_bytes`](super::Written::try_into_bytes).
    #[must_use]
    pub fn verified(mut self) -> Self {
        self.encoders.keys = Encoder::verified::<K>();
        self.encoders.values = Encoder::verified::<V>();
        self
    }

    /// Like [`restore`](Self::restore), with less detailed errors.
    ///
    /// # Errors
    ///
    /// Those of [`restore`](Self::restore); a refused type is [`StateError::Form`].
    pub fn load(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        self.restore(bytes).map_err(|error| match error {
            SchemaError::Damaged(error) => error,
            _ => StateError::Form,
        })
    }

    /// Adds the contents of a file: first the base, then each increment. Keys of other groups are
    /// skipped, so that files of other tasks can be passed, too.
    ///
    /// # Errors
    ///
    /// Bytes that were not written by a snapshot, keys whose hash has changed, or types that
    /// cannot be [migrated](crate::schema); some entries may have been added to the state.
    pub fn restore(&mut self, bytes: &[u8]) -> Result<(), SchemaError> {
        // A snapshot lists one table after the other. Collecting a table's entries first gives its
        // size, which saves all rehashing.
        let (mut table, mut entries) = (0, Vec::new());
        let (origin, bytes) = Origin::split(bytes)?;
        read(bytes, |key, value| {
            if !self.owns(&key) {
                return check_skipped(origin.as_ref(), &key);
            }
            let previous = core::mem::replace(&mut table, KeyLocation::of(&key).table);
            if table != previous || value.is_none() {
                self.set_all(previous, &mut entries);
            }
            match value {
                Some(value) => entries.push((key, value)),
                None => _ = self.remove(&key),
            }
            Ok::<_, SchemaError>(())
        })?;
        self.set_all(table, &mut entries);
        self.clear_tombstones();
        Ok(())
    }

    /// Moves `entries`, whose keys all belong to `table`, into the state.
    fn set_all(&mut self, table: usize, entries: &mut Vec<(K, V)>) {
        let table = &mut self.tables[table].table;
        // The keys of an increment may exist already, and a snapshot in progress counts buckets.
        if table.is_empty() && self.walks.is_empty() {
            table.reserve(entries.len(), |entry| KeyLocation::of(&entry.key).hash);
        }
        for (key, value) in entries.drain(..) {
            self.set(key, value);
        }
    }

    /// Loaded keys are in the base, so that increments need not contain their removal.
    fn clear_tombstones(&mut self) {
        for part in &mut self.tables {
            part.removed.clear();
        }
    }
}

/// Calls a function with each entry of a file, in order: a key, and its value unless it was
/// removed.
pub(super) fn read<K, V, E>(
    bytes: &[u8],
    mut each: impl FnMut(K, Option<V>) -> Result<(), E>,
) -> Result<(), E>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
    E: From<StateError> + From<SchemaError>,
{
    let (version, mut rest) = bytes.split_first_chunk().ok_or(StateError::Magic)?;
    let schemas = match version {
        MAGIC => Some(take::<[_; 2]>(&mut rest)?),
        MAGIC_WITHOUT_SCHEMA => None,
        _ => return Err(StateError::Magic.into()),
    };
    let mut decoders = schemas
        .as_ref()
        .map(|[keys, values]| (Decoder::new(keys, "key"), Decoder::new(values, "value")));
    while !rest.is_empty() {
        let counts = take::<[[u8; 4]; 2]>(&mut rest)?;
        let unflagged = &mut match decoders {
            Some(_) => u32::from_le_bytes(take(&mut rest)?),
            None => 0,
        };
        let [removed, live] = counts.map(u32::from_le_bytes);
        // Each entry takes at least a byte, except the single value of a type without contents.
        let most = u32::try_from(rest.len().max(1)).unwrap_or(u32::MAX);
        if live > most {
            return Err(StateError::Form.into());
        }
        for _ in 0..removed {
            let before = rest.len();
            let key = match &mut decoders {
                Some((keys, _)) => keys.read_key(&mut rest, unflagged)?,
                None => take(&mut rest)?,
            };
            each(key, None)?;
            if rest.len() == before {
                // A key without bytes is the only value of its type, even if it was removed
                // repeatedly.
                *unflagged = unflagged.saturating_sub(removed - 1);
                break;
            }
        }
        let mut left = live;
        while left > 0 {
            let (key, value) = match &mut decoders {
                Some((keys, values)) => (
                    keys.read_key(&mut rest, unflagged)?,
                    values.read(&mut rest, unflagged)?,
                ),
                None => take(&mut rest)?,
            };
            each(key, Some(value))?;
            left -= 1;
            if decoders
                .as_ref()
                .is_some_and(|(keys, values)| keys.is_positional() && values.is_positional())
            {
                let count = read_known(&mut rest, left.min(*unflagged / 2), &mut each)?;
                left -= count;
                *unflagged -= 2 * count;
            }
        }
    }
    Ok(())
}

/// Reads up to `count` entries whose types match the schema; returns their number. It stops before
/// an invalid entry, for which the decoders give the better error.
fn read_known<K: DeserializeOwned, V: DeserializeOwned, E>(
    rest: &mut &[u8],
    count: u32,
    each: &mut impl FnMut(K, Option<V>) -> Result<(), E>,
) -> Result<u32, E> {
    for read in 0..count {
        let Ok((key, value)) = take(rest) else {
            return Ok(read);
        };
        each(key, Some(value))?;
    }
    Ok(count)
}

/// The encoders of a file.
#[derive(Clone, Debug)]
pub(super) struct Encoders {
    origin: Origin,
    keys: Encoder,
    values: Encoder,
    /// The first error. Entries are also written during changes, which cannot return it.
    pub(super) error: Option<SchemaError>,
}

impl Encoders {
    pub(super) fn new(origin: Origin) -> Self {
        Self {
            origin,
            keys: Encoder::default(),
            values: Encoder::default(),
            error: None,
        }
    }

    pub(super) fn into_header(self) -> Result<Vec<u8>, SchemaError> {
        self.error
            .map_or_else(|| Ok(header(&self.origin, &self.keys, &self.values)), Err)
    }
}

/// The beginning of a file: its origin, the signature, and the schemas of keys and values.
pub(super) fn header(origin: &Origin, keys: &Encoder, values: &Encoder) -> Vec<u8> {
    let mut bytes = origin.to_bytes();
    bytes.extend(MAGIC);
    keys.write_schema(&mut bytes);
    values.write_schema(&mut bytes);
    bytes
}

/// A section of a file: the numbers of removed keys, of entries, and of keys and values without a
/// flag, in four bytes each because they are only known at the end; then removed keys and entries.
#[derive(Clone, Debug)]
pub(super) struct Section {
    bytes: Vec<u8>,
    removed: u32,
    live: u32,
    run: Run,
}

impl Section {
    /// An empty section, with capacity for `capacity` bytes.
    pub(super) fn new(capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(capacity);
        bytes.extend([0; COUNTS]);
        Self {
            bytes,
            removed: 0,
            live: 0,
            run: Run::default(),
        }
    }

    /// Adds a removed key. These come before all entries, as a key may have been added again.
    pub(super) fn remove(&mut self, encoders: &mut Encoders, key: &impl Serialize) {
        self.removed += 1;
        if let Err(error) = encoders.keys.write(key, &mut self.run, &mut self.bytes) {
            encoders.error.get_or_insert(error);
        }
    }

    #[inline]
    pub(super) fn entry(
        &mut self,
        encoders: &mut Encoders,
        key: &impl Serialize,
        value: &impl Serialize,
    ) {
        self.live += 1;
        if let Err(error) = encoders.keys.write(key, &mut self.run, &mut self.bytes) {
            encoders.error.get_or_insert(error);
        }
        if let Err(error) = encoders.values.write(value, &mut self.run, &mut self.bytes) {
            encoders.error.get_or_insert(error);
        }
    }

    /// Like [`remove`](Self::remove) or [`entry`](Self::entry), for encoded data.
    #[cfg(feature = "fjall")]
    pub(super) fn bytes(&mut self, key: &[u8], value: Option<&[u8]>) {
        let count = match value {
            Some(_) => &mut self.live,
            None => &mut self.removed,
        };
        *count += 1;
        self.run.append(key, &mut self.bytes);
        if let Some(value) = value {
            self.run.append(value, &mut self.bytes);
        }
    }

    /// Sets the capacity to exactly `whole` bytes.
    #[cfg(feature = "fjall")]
    pub(super) fn reserve_total(&mut self, whole: usize) {
        let more = whole.saturating_sub(self.bytes.len());
        self.bytes.reserve_exact(more);
    }

    /// The section's length in bytes.
    pub(super) fn length(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the section's bytes, which are empty if it has no contents.
    pub(super) fn end(mut self) -> Vec<u8> {
        if self.removed == 0 && self.live == 0 {
            return Vec::new();
        }
        let counts = [self.removed, self.live, self.run.unflagged()].map(u32::to_le_bytes);
        self.bytes[..COUNTS].copy_from_slice(counts.as_flattened());
        self.bytes
    }
}

const MAGIC: &[u8; 5] = b"CLKS\x04";
const MAGIC_WITHOUT_SCHEMA: &[u8; 5] = b"CLKS\x03";
const COUNTS: usize = 12;
