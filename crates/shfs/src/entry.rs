//! An entry of the table: 256 bytes with the location of a file.
//!
//! | bytes | |
//! |---|---|
//! | 0..8 | checksum over the rest and the block that the entry is in, keyed by the volume's seed |
//! | 8..16 | sequence: of two entries for one key the higher is the file |
//! | 16..24 | first block |
//! | 24..32 | length in bytes |
//! | 32..64 | SHA-256 of the contents |
//! | 64 | 1: found by name, 2: by digest |
//! | 65 | length of the name |
//! | 66..72 | zero |
//! | 72..256 | name, then zeros |
//!
//! Numbers are little-endian.

use core::fmt;
use core::hash::Hasher;

use siphasher::sip::SipHasher24;

use crate::volume::BLOCK;

/// Maximum length of a name in bytes.
pub const NAME_MAX: usize = 184;
pub(crate) const ENTRY: usize = 256;

/// The key of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Key<'a> {
    /// The file's name: 1 to [`NAME_MAX`] bytes. `/` has no special meaning.
    Name(&'a str),
    /// SHA-256 of the file's content.
    Digest(&'a [u8; 32]),
}

/// The location of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct File {
    /// The file's first block; the others follow.
    pub start: u64,
    /// Length in bytes.
    pub length: u64,
    /// SHA-256 of the file's content.
    pub digest: [u8; 32],
}

impl File {
    /// Number of blocks.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.length.div_ceil(BLOCK as u64)
    }
}

/// The name is not valid for a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidKey {
    /// Length of the name in bytes.
    pub length: usize,
}

impl fmt::Display for InvalidKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let length = self.length;
        write!(f, "a name has 1 to {NAME_MAX} bytes, not {length}")
    }
}

impl core::error::Error for InvalidKey {}

impl Key<'_> {
    pub(crate) fn check(self) -> Result<(), InvalidKey> {
        match self {
            Self::Name(name) if !(1..=NAME_MAX).contains(&name.len()) => {
                Err(InvalidKey { length: name.len() })
            }
            _ => Ok(()),
        }
    }

    /// Returns a hash that cannot be predicted without the seed.
    pub(crate) fn hash(self, seed: &[u8; 16]) -> u64 {
        let mut hasher = SipHasher24::new_with_key(seed);
        let (kind, bytes) = match self {
            Self::Name(name) => (BY_NAME, name.as_bytes()),
            Self::Digest(digest) => (BY_DIGEST, &digest[..]),
        };
        hasher.write(&[kind]);
        hasher.write(bytes);
        hasher.finish()
    }
}

/// The bytes of an entry, which must be checked before use.
#[derive(Clone, Copy)]
pub(crate) struct Raw<'a>(&'a [u8; ENTRY]);

impl<'a> Raw<'a> {
    /// Returns the entries of a block.
    pub(crate) fn entries_in_block(block: &'a [u8; BLOCK]) -> impl Iterator<Item = Self> {
        block.as_chunks().0.iter().map(Self)
    }

    /// Returns whether this is a complete entry of this volume, for this block.
    pub(crate) fn is_valid(self, seed: &[u8; 16], block: u64) -> bool {
        // Reject the maximum sequence number, because no later entry could supersede it.
        self.sequence() < u64::MAX && self.u64_at(0) == checksum(seed, block, self.0)
    }

    /// Returns whether the entry has the key `key`. Check this before the checksum, because it is
    /// cheaper and rules out most entries.
    pub(crate) fn is_for(self, key: Key<'_>) -> bool {
        match key {
            Key::Name(name) => self.0[64] == BY_NAME && self.name_bytes() == Some(name.as_bytes()),
            Key::Digest(digest) => self.0[64] == BY_DIGEST && self.0[32..64] == digest[..],
        }
    }

    /// Returns the entry's key. `None` if the key is invalid.
    pub(crate) fn key(self) -> Option<Key<'a>> {
        let key = match self.0[64] {
            BY_NAME => Key::Name(str::from_utf8(self.name_bytes()?).ok()?),
            BY_DIGEST => Key::Digest(self.0[32..64].try_into().ok()?),
            _ => return None,
        };
        key.check().is_ok().then_some(key)
    }

    pub(crate) fn sequence(self) -> u64 {
        self.u64_at(8)
    }

    pub(crate) fn file(self) -> File {
        let mut digest = [0; 32];
        digest.copy_from_slice(&self.0[32..64]);
        File {
            start: self.u64_at(16),
            length: self.u64_at(24),
            digest,
        }
    }

    fn name_bytes(self) -> Option<&'a [u8]> {
        self.0[72..].get(..self.0[65].into())
    }

    fn u64_at(self, at: usize) -> u64 {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.0[at..at + 8]);
        u64::from_le_bytes(bytes)
    }
}

/// Encodes an entry that maps `key` to `file`, for a block of the table. The key has been checked.
#[cfg(feature = "write")]
pub(crate) fn write(
    seed: &[u8; 16],
    block: u64,
    sequence: u64,
    key: Key<'_>,
    file: &File,
) -> [u8; ENTRY] {
    let mut bytes = [0; ENTRY];
    bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
    bytes[16..24].copy_from_slice(&file.start.to_le_bytes());
    bytes[24..32].copy_from_slice(&file.length.to_le_bytes());
    bytes[32..64].copy_from_slice(&file.digest);
    match key {
        Key::Name(name) => {
            bytes[64] = BY_NAME;
            bytes[65] = u8::try_from(name.len()).expect("a checked name");
            bytes[72..72 + name.len()].copy_from_slice(name.as_bytes());
        }
        Key::Digest(_) => bytes[64] = BY_DIGEST,
    }
    let sum = checksum(seed, block, &bytes);
    bytes[..8].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn checksum(seed: &[u8; 16], block: u64, entry: &[u8; ENTRY]) -> u64 {
    let mut hasher = SipHasher24::new_with_key(seed);
    hasher.write(&block.to_le_bytes());
    hasher.write(&entry[8..]);
    hasher.finish()
}

const BY_NAME: u8 = 1;
const BY_DIGEST: u8 = 2;
