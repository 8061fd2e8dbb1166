//! Expresses changes to a volume as lists of writes. After each write, and even in the middle of
//! one, the volume contains either the old file or the new one.
//!
//! A file's content is first written to free blocks. Then an entry with a higher sequence number is
//! written to a free slot of the table, and only after that is the old entry cleared. Data in use
//! is never overwritten.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;

use crate::entry::{self, ENTRY, File, InvalidKey, Key, Raw};
use crate::extents::Extents;
use crate::volume::{BLOCK, Corrupt, SECTOR, Volume};

/// Tracks the free blocks of a volume. It stores neither files nor parts of the table.
#[derive(Clone, Debug)]
pub struct Writer {
    volume: Volume,
    extents: Extents,
}

/// Blocks allocated for a file that has no table entry yet. Pass this value to [`Writer::publish`],
/// or free it with [`Writer::release`].
#[derive(Debug)]
#[must_use = "its blocks stay taken until it is published or released"]
pub struct Space {
    start: u64,
    length: u64,
}

/// The device operations for one change.
#[derive(Clone, Debug)]
#[must_use = "nothing has changed until its steps are done"]
pub struct Change {
    steps: Vec<Step>,
    /// The files that the change replaces.
    replaced: Vec<File>,
}

/// A device operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Wait until all written data is durable.
    Flush,
    /// Write a sector.
    Write {
        /// Number of the 512-byte sector.
        sector: u64,
        /// The sector's new content.
        bytes: Box<[u8; SECTOR]>,
    },
}

/// Why a change is not possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteError {
    /// The name is empty or too long.
    Key(InvalidKey),
    /// There is no free range of this length.
    NoRoom {
        /// Number of blocks needed.
        blocks: u64,
        /// Length of the longest free range in blocks.
        longest: u64,
    },
    /// The table block for the key has no free slot, though others may have some. This is rarer
    /// with a larger table.
    BucketFull {
        /// The full table block.
        bucket: u64,
    },
    /// An entry refers to blocks outside of the volume.
    Corrupt(Corrupt),
    /// An entry has the maximum sequence number, which indicates deliberate tampering.
    Sequence {
        /// The table block with the entry.
        bucket: u64,
    },
    /// Two files have blocks in common.
    Overlap {
        /// The table block in which the overlap was found.
        bucket: u64,
        /// First block of one of the files.
        start: u64,
    },
}

impl Space {
    /// The first allocated block; the others follow.
    #[must_use]
    pub fn start(&self) -> u64 {
        self.start
    }
}

impl Change {
    /// The operations, in this order.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }
}

impl Writer {
    /// Creates the writer for a new volume. For an existing one, pass each table block to
    /// [`read`](Self::read) once.
    #[must_use]
    pub fn new(volume: Volume) -> Self {
        let extents = Extents::new(volume.files());
        Self { volume, extents }
    }

    /// Marks the blocks of the files in block `number` of the table as used.
    ///
    /// # Errors
    ///
    /// If the volume was not written according to these rules. It can still be read.
    pub fn read(&mut self, number: u64, bucket: &[u8; BLOCK]) -> Result<(), WriteError> {
        for (_, _, entry) in self.volume.valid_entries(number, bucket) {
            let file = self.volume.validate_entry(entry, number)?;
            if !self.extents.insert(file.start, file.blocks()) {
                return Err(WriteError::Overlap {
                    bucket: number,
                    start: file.start,
                });
            }
        }
        Ok(())
    }

    /// Allocates blocks for `length` bytes. Write the content to the device from [`Space::start`]
    /// on, in any order.
    ///
    /// # Errors
    ///
    /// If no free range is long enough.
    pub fn allocate(&mut self, length: u64) -> Result<Space, WriteError> {
        let blocks = length.div_ceil(BLOCK as u64);
        match self.extents.allocate(blocks) {
            Some(start) => Ok(Space { start, length }),
            None => Err(WriteError::NoRoom {
                blocks,
                longest: self.extents.longest_free_range(),
            }),
        }
    }

    /// Frees blocks that were allocated but never published.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "nobody has the space any more"
    )]
    pub fn release(&mut self, space: Space) {
        let blocks = space.length.div_ceil(BLOCK as u64);
        self.extents.remove(space.start, blocks);
    }

    /// Makes the content in `space` the file with key `key`, replacing an existing one. `bucket` is
    /// the content of the block [`Volume::bucket`].
    ///
    /// # Errors
    ///
    /// Returns the space, which remains allocated, with the error.
    pub fn publish(
        &mut self,
        key: Key<'_>,
        space: Space,
        digest: [u8; 32],
        bucket: &[u8; BLOCK],
    ) -> Result<Change, (WriteError, Space)> {
        let file = File {
            start: space.start,
            length: space.length,
            digest,
        };
        self.write_entry(key, &file, bucket)
            .map_err(|error| (error, space))
    }

    /// Maps `key` to an existing file.
    ///
    /// # Errors
    ///
    /// Like [`publish`](Self::publish).
    pub fn link(
        &mut self,
        key: Key<'_>,
        file: &File,
        bucket: &[u8; BLOCK],
    ) -> Result<Change, WriteError> {
        let change = self.write_entry(key, file, bucket)?;
        self.extents.insert(file.start, file.blocks());
        Ok(change)
    }

    /// Removes the file with key `key`. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// If an entry refers to blocks outside of the volume.
    pub fn remove(
        &mut self,
        key: Key<'_>,
        bucket: &[u8; BLOCK],
    ) -> Result<Option<Change>, WriteError> {
        let versions = self.versions(key, bucket)?;
        if versions.is_empty() {
            return Ok(None);
        }
        let mut table = Table::new(self.volume.bucket(key), bucket);
        // Clear the newest entry last. Otherwise an older entry would temporarily become the
        // current one.
        let steps = versions.iter().flat_map(|&(slot, _)| {
            let cleared = table.set(slot, [0; ENTRY]);
            [cleared, Step::Flush]
        });
        Ok(Some(Change {
            steps: steps.collect(),
            replaced: versions.iter().map(|&(_, file)| file).collect(),
        }))
    }

    /// Frees the blocks of replaced files. Call this once all steps of a change are on the device.
    pub fn done(&mut self, change: Change) {
        for file in change.replaced {
            self.extents.remove(file.start, file.blocks());
        }
    }

    fn write_entry(
        &self,
        key: Key<'_>,
        file: &File,
        bucket: &[u8; BLOCK],
    ) -> Result<Change, WriteError> {
        key.check().map_err(WriteError::Key)?;
        let number = self.volume.bucket(key);
        let versions = self.versions(key, bucket)?;
        let (slot, superseded) = self.free_slot(number, bucket)?;
        let newest = Raw::entries_in_block(bucket)
            .filter(|entry| entry.is_valid(self.volume.seed(), number))
            .map(Raw::sequence);
        let sequence = newest.max().unwrap_or(0) + 1;
        if sequence == u64::MAX {
            return Err(WriteError::Sequence { bucket: number });
        }
        let entry = entry::write(self.volume.seed(), number, sequence, key, file);
        let mut table = Table::new(number, bucket);
        // Make the content durable first, then the new entry. Only then may the old entry be
        // cleared.
        let mut steps = Vec::from([Step::Flush, table.set(slot, entry), Step::Flush]);
        let old = versions.iter().filter(|(old, _)| *old != slot);
        for &(old, _) in old.clone() {
            steps.push(table.set(old, [0; ENTRY]));
        }
        if !versions.is_empty() {
            steps.push(Step::Flush);
        }
        let replaced = old.map(|&(_, file)| file).chain(superseded);
        Ok(Change {
            steps,
            replaced: replaced.collect(),
        })
    }

    /// Returns the entries for a key with their slots, the newest last.
    fn versions(
        &self,
        key: Key<'_>,
        bucket: &[u8; BLOCK],
    ) -> Result<Vec<(usize, File)>, WriteError> {
        let number = self.volume.bucket(key);
        let valid = self.volume.valid_entries(number, bucket);
        let mut versions: Vec<_> = valid
            .filter(|(_, other, _)| *other == key)
            .map(|(slot, _, entry)| (entry.sequence(), slot, entry))
            .collect();
        versions.sort_unstable_by_key(|&(sequence, slot, _)| (sequence, slot));
        let files = versions.into_iter().map(|(_, slot, entry)| {
            let file = self.volume.validate_entry(entry, number)?;
            Ok((slot, file))
        });
        files.collect()
    }

    /// Returns a reusable slot of the bucket. If a power failure left a superseded entry in the
    /// slot, also returns that entry's file.
    fn free_slot(
        &self,
        number: u64,
        bucket: &[u8; BLOCK],
    ) -> Result<(usize, Option<File>), WriteError> {
        let free = Raw::entries_in_block(bucket)
            .position(|entry| !entry.is_valid(self.volume.seed(), number));
        let superseded = || {
            let mut valid = self.volume.valid_entries(number, bucket);
            let (slot, _, entry) = valid.find(|(slot, _, _)| {
                let mut current = self.volume.current_entries(number, bucket);
                !current.any(|(other, _, _)| other == *slot)
            })?;
            Some((slot, Some(entry.file())))
        };
        free.map(|slot| (slot, None))
            .or_else(superseded)
            .ok_or(WriteError::BucketFull { bucket: number })
    }
}

/// The content of a table block after the steps so far.
struct Table {
    number: u64,
    bytes: Box<[u8; BLOCK]>,
}

impl Table {
    fn new(number: u64, bytes: &[u8; BLOCK]) -> Self {
        let bytes = Box::new(*bytes);
        Self { number, bytes }
    }

    /// Changes an entry, and returns the write of its sector.
    fn set(&mut self, slot: usize, entry: [u8; ENTRY]) -> Step {
        self.bytes[slot * ENTRY..][..ENTRY].copy_from_slice(&entry);
        let index = slot * ENTRY / SECTOR;
        let mut bytes = Box::new([0; SECTOR]);
        bytes.copy_from_slice(&self.bytes[index * SECTOR..][..SECTOR]);
        Step::Write {
            sector: self.number * (BLOCK / SECTOR) as u64 + index as u64,
            bytes,
        }
    }
}

impl From<Corrupt> for WriteError {
    fn from(corrupt: Corrupt) -> Self {
        Self::Corrupt(corrupt)
    }
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(error) => error.fmt(f),
            Self::Corrupt(error) => error.fmt(f),
            Self::NoRoom { blocks, longest } => write!(
                f,
                "the file needs {blocks} blocks in one piece, and the longest free piece has {longest}"
            ),
            Self::BucketFull { bucket } => write!(
                f,
                "block {bucket} of the table is full: make the volume with a larger table"
            ),
            Self::Sequence { bucket } => write!(
                f,
                "an entry in block {bucket} leaves no number for a newer one"
            ),
            Self::Overlap { bucket, start } => write!(
                f,
                "the file at block {start}, of an entry in block {bucket}, overlaps another"
            ),
        }
    }
}

impl core::error::Error for WriteError {}
