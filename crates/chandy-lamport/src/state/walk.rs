//! A snapshot that is written a few keys at a time, while its state changes.

use alloc::vec::Vec;

use serde::Serialize;

use super::file::{Encoders, Section};
use super::table::{Entry, Part};
use crate::schema::SchemaError;

/// The progress of writing a snapshot. A change of an entry that is not written yet saves the old
/// value.
#[derive(Clone, Debug)]
pub(super) struct Walk<K, V> {
    wanted: Wanted,
    next: Position,
    pub(super) encoders: Encoders,
    removed: Sections,
    entries: Sections,
    /// Saved entries, in several vectors, so that none has to be moved.
    saved: Vec<Vec<(K, V)>>,
}

/// Tables are written in order, and for each table first the keys that were removed from it.
#[derive(Clone, Copy, Debug, Default)]
struct Position {
    table: usize,
    removed: usize,
    /// The bucket in its table.
    bucket: usize,
}

/// The contents of the file: changes up to a snapshot, and if it is an increment, only those after
/// another one.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    epoch: u32,
    since: Option<u32>,
}

/// Complete sections, and the current one.
#[derive(Clone, Debug)]
struct Sections {
    whole: Vec<Vec<u8>>,
    last: Section,
}

/// The data for the file of a snapshot. Another thread can create the file from it.
#[derive(Clone, Debug)]
pub struct Written<K, V> {
    /// The snapshot's number.
    pub epoch: u32,
    encoders: Encoders,
    pieces: Vec<Vec<u8>>,
    saved: Vec<Vec<(K, V)>>,
}

impl<K: Serialize, V: Serialize> Written<K, V> {
    /// Encodes the snapshot file.
    ///
    /// # Panics
    ///
    /// If [`try_into_bytes`](Self::try_into_bytes) would fail.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.try_into_bytes()
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Encodes the snapshot file.
    ///
    /// # Errors
    ///
    /// A key or value that cannot be serialized or, in [verified](super::Keyed::verified) state,
    /// read back.
    pub fn try_into_bytes(mut self) -> Result<Vec<u8>, SchemaError> {
        let mut saved = Section::new(0);
        for (key, value) in self.saved.iter().flatten() {
            saved.entry(&mut self.encoders, key, value);
        }
        self.pieces.push(saved.end());
        self.pieces.insert(0, self.encoders.into_header()?);
        Ok(self.pieces.concat())
    }
}

impl<K: Clone + Serialize, V: Clone + Serialize> Walk<K, V> {
    pub(super) fn new(epoch: u32, since: Option<u32>, encoders: Encoders) -> Self {
        Self {
            encoders,
            wanted: Wanted { epoch, since },
            next: Position::default(),
            removed: Sections::new(0),
            entries: Sections::new(PIECE),
            saved: Vec::new(),
        }
    }

    pub(super) fn epoch(&self) -> u32 {
        self.wanted.epoch
    }

    /// Removed keys come first, as a key may have been removed and added again.
    pub(super) fn finish(self) -> Written<K, V> {
        let mut pieces = Vec::new();
        for Sections { whole, last } in [self.removed, self.entries] {
            pieces.extend(whole);
            pieces.push(last.end());
        }
        Written {
            epoch: self.wanted.epoch,
            encoders: self.encoders,
            pieces,
            saved: self.saved,
        }
    }

    /// Saves an entry that is about to change, if it is still to be written.
    pub(super) fn keep(&mut self, table: usize, bucket: usize, entry: &Entry<K, V>) {
        let written = (table, bucket) < (self.next.table, self.next.bucket);
        if written || !self.wanted.has(entry.changed) {
            return;
        }
        if core::mem::needs_drop::<(K, V)>() {
            self.entries.entry(&mut self.encoders, entry);
            return;
        }
        // Saved without encoding it: with less work for each change, a processor overlaps more of
        // them while it waits for memory.
        let entry = (entry.key.clone(), entry.value.clone());
        match self.saved.last_mut() {
            Some(last) if last.len() < last.capacity() => last.push(entry),
            _ => {
                let mut piece = Vec::with_capacity(PIECE / size_of::<(K, V)>().max(1));
                piece.push(entry);
                self.saved.push(piece);
            }
        }
    }

    /// Writes up to `buckets` hash buckets, or an equivalent amount of data. Returns whether the
    /// snapshot is complete.
    pub(super) fn step(&mut self, tables: &[Part<K, V>], buckets: usize) -> bool {
        let mut left = buckets;
        while let Some(part) = tables.get(self.next.table) {
            if left == 0 {
                return false;
            }
            left = left.saturating_sub(self.write(part, left));
        }
        true
    }

    /// Writes the rest of a partly written table, as its entries are about to move.
    pub(super) fn finish_table(&mut self, tables: &[Part<K, V>], table: usize) {
        while self.next.table == table && self.next.bucket > 0 {
            self.write(&tables[table], usize::MAX);
        }
    }

    /// Continues writing a table; returns the work done, in buckets.
    fn write(&mut self, part: &Part<K, V>, most: usize) -> usize {
        let removed = part.removed.iter().skip(self.next.removed).take(most);
        let mut worth = removed.len();
        self.next.removed += worth;
        for (epoch, key) in removed {
            if self.wanted.has(*epoch) {
                self.removed.remove(&mut self.encoders, key);
            }
        }
        let buckets = part.table.num_buckets();
        let mut bucket = self.next.bucket;
        while bucket < buckets && worth < most {
            worth += 1;
            if let Some(entry) = part.table.get_bucket(bucket)
                && self.wanted.has(entry.changed)
            {
                worth += self.entries.entry(&mut self.encoders, entry) / PLACE;
            }
            bucket += 1;
        }
        self.next.bucket = bucket;
        if bucket == buckets {
            self.next = Position {
                table: self.next.table + 1,
                ..Position::default()
            };
        }
        worth
    }
}

impl Sections {
    fn new(capacity: usize) -> Self {
        Self {
            whole: Vec::new(),
            last: Section::new(capacity),
        }
    }

    fn remove(&mut self, encoders: &mut Encoders, key: &impl Serialize) {
        self.last.remove(encoders, key);
        self.start_section_if_full();
    }

    /// Writes an entry; returns its length in bytes.
    #[inline]
    fn entry<K: Serialize, V: Serialize>(
        &mut self,
        encoders: &mut Encoders,
        entry: &Entry<K, V>,
    ) -> usize {
        let before = self.last.length();
        self.last.entry(encoders, &entry.key, &entry.value);
        let length = self.last.length() - before;
        self.start_section_if_full();
        length
    }

    /// Begins another section before this one would have to move to grow.
    #[inline]
    fn start_section_if_full(&mut self) {
        if self.last.length() > PIECE / 2 {
            let whole = core::mem::replace(&mut self.last, Section::new(PIECE));
            self.whole.push(whole.end());
        }
    }
}

impl Wanted {
    fn has(self, changed: u32) -> bool {
        changed <= self.epoch && self.since.is_none_or(|since| changed > since)
    }
}

/// The size of the pieces of a file, before they are joined.
const PIECE: usize = 64 << 10;
/// Writing this many bytes costs as much as visiting one bucket.
const PLACE: usize = 32;
