//! The rows of a [`DiskMap`](super::DiskMap) within one transaction.

use std::ops::{Bound, RangeBounds};
use std::{fmt, io};

use redb::{ReadOnlyTable, ReadableTable, Table};
use twox_hash::XxHash3_64;

pub(super) type Bytes = &'static [u8];

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// Each stored value ends with the hash of its row. redb does not verify what it reads.
const HASH_BYTES: usize = 8;

/// What is known of all rows together.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    /// The wrapping sum of the rows' hashes.
    pub(super) digest: u64,
    pub(super) rows: u64,
    pub(super) bytes: u64,
}

impl Totals {
    pub(super) fn add(&mut self, key: &[u8], value: &[u8], hash: u64) {
        self.digest = self.digest.wrapping_add(hash);
        self.rows += 1;
        self.bytes += (key.len() + value.len() + HASH_BYTES) as u64;
    }

    fn subtract(&mut self, key: &[u8], stored: &[u8]) -> io::Result<()> {
        let (_, hash) = verify(key, stored)?;
        self.digest = self.digest.wrapping_sub(hash);
        self.rows = self.rows.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub((key.len() + stored.len()) as u64);
        Ok(())
    }
}

pub(super) fn hash_row(key: &[u8], value: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(key), value)
}

/// Returns the value and the hash of a stored row.
fn verify<'a>(key: &[u8], stored: &'a [u8]) -> io::Result<(&'a [u8], u64)> {
    let (value, hash) = stored.split_last_chunk().ok_or_else(damage_error)?;
    let hash = u64::from_le_bytes(*hash);
    match hash_row(key, value) == hash {
        true => Ok((value, hash)),
        false => Err(damage_error()),
    }
}

pub(super) fn damage_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the map's file is damaged: stop the node and delete the file, and it is fetched from the \
         leader",
    )
}

/// Keeps the kind of an I/O error, by which the node recognizes a full volume.
pub(super) fn storage_error(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        redb::Error::Corrupted(_) => damage_error(),
        error => io::Error::other(error.to_string()),
    }
}

pub(super) enum Access<'a> {
    Read(ReadOnlyTable<Bytes, Bytes>),
    Write(Table<'a, Bytes, Bytes>),
}

/// An ordered map from byte strings to byte strings. Keys are compared byte by byte, so store
/// numbers in them with `to_be_bytes`.
///
/// # Errors
///
/// Each method fails only if the disk does, or a row is damaged. Return such an error from your
/// [`Service`](super::Service) unchanged.
pub struct Rows<'a> {
    pub(super) access: Access<'a>,
    pub(super) totals: Totals,
    /// The number of insertions and removals in this transaction.
    pub(super) changes: u64,
}

impl Rows<'_> {
    /// Returns the number of rows.
    pub fn len(&self) -> u64 {
        self.totals.rows
    }

    /// Whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a key's value.
    pub fn get(&self, key: impl AsRef<[u8]>) -> io::Result<Option<Vec<u8>>> {
        let key = key.as_ref();
        let stored = match &self.access {
            Access::Read(table) => table.get(key),
            Access::Write(table) => table.get(key),
        };
        match stored.map_err(storage_error)? {
            Some(stored) => Ok(Some(verify(key, stored.value())?.0.to_vec())),
            None => Ok(None),
        }
    }

    /// Iterates over the rows whose keys are in a range, such as `"a".."n"`, in order.
    pub fn range<K: AsRef<[u8]>, R: RangeBounds<K>>(
        &self,
        keys: R,
    ) -> io::Result<impl DoubleEndedIterator<Item = io::Result<Row>> + use<'_, K, R>> {
        self.between(
            keys.start_bound().map(K::as_ref),
            keys.end_bound().map(K::as_ref),
        )
    }

    /// Iterates over the rows whose keys start with `prefix`, in order. `""` gives all rows.
    pub fn with_prefix<P: AsRef<[u8]>>(
        &self,
        prefix: P,
    ) -> io::Result<impl DoubleEndedIterator<Item = io::Result<Row>> + use<'_, P>> {
        let mut successor = prefix.as_ref().to_vec();
        while successor.pop_if(|byte| *byte == u8::MAX).is_some() {}
        let end = match successor.last_mut() {
            Some(last) => {
                *last += 1;
                Bound::Excluded(&successor[..])
            }
            None => Bound::Unbounded,
        };
        self.between(Bound::Included(prefix.as_ref()), end)
    }

    fn between<'s>(
        &'s self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> io::Result<impl DoubleEndedIterator<Item = io::Result<Row>> + use<'s>> {
        let range = match &self.access {
            Access::Read(table) => table.range((start, end)),
            Access::Write(table) => table.range((start, end)),
        };
        Ok(range.map_err(storage_error)?.map(|row| {
            let (key, stored) = row.map_err(storage_error)?;
            let (value, _) = verify(key.value(), stored.value())?;
            Ok((key.value().to_vec(), value.to_vec()))
        }))
    }

    /// Sets a key's value.
    pub fn insert(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> io::Result<()> {
        let key = key.as_ref();
        let value = value.as_ref();
        let hash = hash_row(key, value);
        let stored = [value, &hash.to_le_bytes()].concat();
        let Access::Write(table) = &mut self.access else {
            unreachable!("queries get no mutable reference");
        };
        if let Some(old) = table.insert(key, &stored[..]).map_err(storage_error)? {
            self.totals.subtract(key, old.value())?;
        }
        self.totals.add(key, value, hash);
        self.changes += 1;
        Ok(())
    }

    /// Removes a key, and returns whether it was there.
    pub fn remove(&mut self, key: impl AsRef<[u8]>) -> io::Result<bool> {
        let key = key.as_ref();
        let Access::Write(table) = &mut self.access else {
            unreachable!("queries get no mutable reference");
        };
        let Some(old) = table.remove(key).map_err(storage_error)? else {
            return Ok(false);
        };
        self.totals.subtract(key, old.value())?;
        self.changes += 1;
        Ok(true)
    }
}

impl fmt::Debug for Rows<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows")
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}
