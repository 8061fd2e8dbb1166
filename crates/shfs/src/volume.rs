//! A volume's layout: finds the block to read for a key, and interprets it.
//!
//! ```text
//! block 0      1 ... buckets        buckets + 1 ... blocks - 1
//! +----------+--------------------+---------------------------------+
//! | header   | table: 16 entries  | files, each in one piece        |
//! |          | in each block      |                                 |
//! +----------+--------------------+---------------------------------+
//! ```
//!
//! The header has 64 bytes: `softmetal shfs 1` (16), seed (16), number of blocks (8), number of
//! buckets (8), zeros (8), and a checksum of the preceding bytes (8), keyed by the seed.

use core::fmt;
use core::hash::Hasher;

use siphasher::sip::SipHasher24;

use crate::entry::{File, Key, Raw};

/// Size of a block in bytes.
pub const BLOCK: usize = 4096;
/// Size of a sector in bytes, the unit of writes.
pub const SECTOR: usize = 512;

/// A volume's dimensions, which never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Volume {
    seed: [u8; 16],
    blocks: u64,
    buckets: u64,
}

/// Why a device does not contain a valid volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum VolumeError {
    /// The first block is not the header of a volume.
    NotAVolume,
    /// The header is incomplete or damaged.
    Header,
    /// The table is empty, or leaves no room for files.
    Buckets {
        /// Number of blocks in the table.
        buckets: u64,
        /// Total number of blocks.
        blocks: u64,
    },
}

/// A table entry has a valid checksum but refers to blocks outside the volume's data area. This
/// indicates deliberate tampering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Corrupt {
    /// The table block with the entry.
    pub bucket: u64,
    /// First block according to the entry.
    pub start: u64,
    /// Length according to the entry.
    pub length: u64,
}

/// A file listed in a table block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed<'a> {
    /// The file's name or digest.
    pub key: Key<'a>,
    /// The file's location on the volume.
    pub file: File,
}

impl Volume {
    /// Describes a new volume with the given dimensions. Only its [`header`](Self::header) needs to
    /// be written to the device, because entries left by an older volume have a different seed and
    /// are therefore invalid.
    ///
    /// # Errors
    ///
    /// If table and files do not fit.
    pub fn new(blocks: u64, buckets: u64, seed: [u8; 16]) -> Result<Self, VolumeError> {
        let fits = buckets > 0 && buckets < blocks.saturating_sub(1) && blocks <= BLOCKS_MAX;
        let volume = Self {
            seed,
            blocks,
            buckets,
        };
        fits.then_some(volume)
            .ok_or(VolumeError::Buckets { buckets, blocks })
    }

    /// Reads the dimensions from the first sector.
    ///
    /// # Errors
    ///
    /// If the sector is not the header of a volume.
    pub fn open(sector: &[u8; SECTOR]) -> Result<Self, VolumeError> {
        let u64_at = |at: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&sector[at..at + 8]);
            u64::from_le_bytes(bytes)
        };
        if !sector.starts_with(MAGIC) {
            return Err(VolumeError::NotAVolume);
        }
        let mut seed = [0; 16];
        seed.copy_from_slice(&sector[16..32]);
        if u64_at(56) != header_sum(&seed, sector) {
            return Err(VolumeError::Header);
        }
        Self::new(u64_at(32), u64_at(40), seed)
    }

    /// Encodes the first sector.
    #[must_use]
    pub fn header(&self) -> [u8; SECTOR] {
        let mut sector = [0; SECTOR];
        sector[..16].copy_from_slice(MAGIC);
        sector[16..32].copy_from_slice(&self.seed);
        sector[32..40].copy_from_slice(&self.blocks.to_le_bytes());
        sector[40..48].copy_from_slice(&self.buckets.to_le_bytes());
        let sum = header_sum(&self.seed, &sector);
        sector[56..64].copy_from_slice(&sum.to_le_bytes());
        sector
    }

    /// Returns the only block that may contain the entry for `key`.
    #[must_use]
    pub fn bucket(&self, key: Key<'_>) -> u64 {
        1 + key.hash(&self.seed) % self.buckets
    }

    /// The blocks of the table.
    #[must_use]
    pub fn table(&self) -> core::ops::Range<u64> {
        1..self.buckets + 1
    }

    /// The blocks for files.
    #[must_use]
    pub fn files(&self) -> core::ops::Range<u64> {
        self.buckets + 1..self.blocks
    }

    /// Finds a file in the content of its [`bucket`](Self::bucket).
    ///
    /// # Errors
    ///
    /// If the file's entry refers to blocks outside of the volume.
    pub fn find(&self, key: Key<'_>, bucket: &[u8; BLOCK]) -> Result<Option<File>, Corrupt> {
        let block = self.bucket(key);
        let newest = Raw::entries_in_block(bucket)
            .filter(|entry| entry.is_for(key) && entry.is_valid(&self.seed, block))
            .max_by_key(|entry| entry.sequence());
        let found = newest.map(|entry| self.validate_entry(entry, block));
        found.transpose()
    }

    /// Returns the files in block `number` of the table.
    pub fn list<'a>(
        &self,
        number: u64,
        bucket: &'a [u8; BLOCK],
    ) -> impl Iterator<Item = Result<Listed<'a>, Corrupt>> {
        let volume = *self;
        volume
            .current_entries(number, bucket)
            .map(move |(_, key, entry)| {
                let file = volume.validate_entry(entry, number)?;
                Ok(Listed { key, file })
            })
    }

    /// Returns the entries that are current: valid, in the block for their key, and the newest for
    /// that key.
    pub(crate) fn current_entries<'a>(
        self,
        number: u64,
        bucket: &'a [u8; BLOCK],
    ) -> impl Iterator<Item = (usize, Key<'a>, Raw<'a>)> {
        self.valid_entries(number, bucket)
            .filter(move |&(slot, key, entry)| {
                let rank = (entry.sequence(), slot);
                !Raw::entries_in_block(bucket)
                    .enumerate()
                    .any(|(slot, other)| {
                        other.is_for(key)
                            && (other.sequence(), slot) > rank
                            && other.is_valid(&self.seed, number)
                    })
            })
    }

    /// Returns valid entries with their slots; there may be several for a key after a power failure
    /// between two writes.
    pub(crate) fn valid_entries<'a>(
        self,
        number: u64,
        bucket: &'a [u8; BLOCK],
    ) -> impl Iterator<Item = (usize, Key<'a>, Raw<'a>)> {
        Raw::entries_in_block(bucket)
            .enumerate()
            .filter(move |(_, entry)| entry.is_valid(&self.seed, number))
            .filter_map(|(slot, entry)| Some((slot, entry.key()?, entry)))
            .filter(move |(_, key, _)| self.bucket(*key) == number)
    }

    pub(crate) fn validate_entry(&self, entry: Raw<'_>, bucket: u64) -> Result<File, Corrupt> {
        let file = entry.file();
        let (start, length) = (file.start, file.length);
        let end = start.checked_add(file.blocks());
        if start >= self.files().start && end.is_some_and(|end| end <= self.blocks) {
            Ok(file)
        } else {
            Err(Corrupt {
                bucket,
                start,
                length,
            })
        }
    }

    #[cfg(feature = "write")]
    pub(crate) fn seed(&self) -> &[u8; 16] {
        &self.seed
    }
}

fn header_sum(seed: &[u8; 16], sector: &[u8; SECTOR]) -> u64 {
    let mut hasher = SipHasher24::new_with_key(seed);
    hasher.write(&sector[..56]);
    hasher.finish()
}

impl fmt::Display for VolumeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotAVolume => f.write_str("this is not an shfs volume"),
            Self::Header => f.write_str("the volume's header is damaged"),
            Self::Buckets { buckets, blocks } => {
                write!(f, "no volume has a table of {buckets} blocks in {blocks}")
            }
        }
    }
}

impl fmt::Display for Corrupt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            bucket,
            start,
            length,
        } = self;
        write!(
            f,
            "an entry in block {bucket} is of {length} bytes at block {start}, outside the volume's files"
        )
    }
}

impl core::error::Error for VolumeError {}
impl core::error::Error for Corrupt {}

const MAGIC: &[u8; 16] = b"softmetal shfs 1";
/// The maximum number of blocks, which ensures that every byte offset fits into 63 bits.
const BLOCKS_MAX: u64 = (1 << 63) / BLOCK as u64;
