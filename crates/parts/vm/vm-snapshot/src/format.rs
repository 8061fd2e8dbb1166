//! The fixed parts of a file: its header and its trailer. `Writer` describes the whole layout.

use std::fmt;

use twox_hash::{XxHash3_64, XxHash3_128};

use crate::error::OpenError;

/// Size of a page in bytes.
pub const PAGE: usize = 4096;

/// Major and minor version of written files. Files with a known major version and any minor version
/// can be read.
pub const VERSION: (u16, u16) = (1, 0);

/// The magic number: not valid UTF-8, and with a line end that a text transfer would change.
const MAGIC: [u8; 8] = *b"\x89VMSNAP\n";
const END_MAGIC: [u8; 8] = *b"\nPANSMV\x89";

pub(crate) const HEADER: usize = 64;
pub(crate) const TRAILER: usize = 48;
/// The part of the trailer that is covered by its id.
const COVERED: usize = 24;

/// Some pages are compressed with LZ4.
pub(crate) const FEATURE_LZ4: u64 = 1;
const FEATURES: u64 = if cfg!(feature = "lz4") {
    FEATURE_LZ4
} else {
    0
};

/// The id of a snapshot: a hash of its whole content, so that identical snapshots have the same id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId(pub [u8; 16]);

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotId({self})")
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Header {
    pub(crate) features: u64,
    pub(crate) configuration: [u8; 16],
    pub(crate) parent: Option<SnapshotId>,
}

impl Header {
    pub(crate) fn to_bytes(&self) -> [u8; HEADER] {
        let mut bytes = [0; HEADER];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..10].copy_from_slice(&VERSION.0.to_le_bytes());
        bytes[10..12].copy_from_slice(&VERSION.1.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.features.to_le_bytes());
        bytes[24..40].copy_from_slice(&self.configuration);
        bytes[40..56].copy_from_slice(&self.parent.map_or([0; 16], |id| id.0));
        let checksum = XxHash3_64::oneshot(&bytes[..56]);
        bytes[56..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Magic number and major version have the same position in all versions, so they are checked
    /// first.
    pub(crate) fn read(bytes: &[u8; HEADER]) -> Result<Self, OpenError> {
        if bytes[..8] != MAGIC {
            return Err(OpenError::NotASnapshot);
        }
        let found = u16::from_le_bytes(array(bytes, 8));
        if found != VERSION.0 {
            let known = VERSION.0;
            return Err(OpenError::Version { found, known });
        }
        if XxHash3_64::oneshot(&bytes[..56]) != u64::from_le_bytes(array(bytes, 56)) {
            return Err(OpenError::Damaged("header"));
        }
        let features = u64::from_le_bytes(array(bytes, 16));
        if let Some(missing) = unsupported_feature_names(features) {
            return Err(OpenError::Feature(missing));
        }
        let parent = array(bytes, 40);
        Ok(Self {
            features,
            configuration: array(bytes, 24),
            parent: (parent != [0; 16]).then_some(SnapshotId(parent)),
        })
    }
}

/// Returns the names of the features that this program does not support.
fn unsupported_feature_names(features: u64) -> Option<String> {
    match features & !FEATURES {
        0 => None,
        FEATURE_LZ4 => Some("pages compressed with LZ4 (the crate's feature \"lz4\")".to_owned()),
        bits => Some(format!("feature bits {bits:#x}")),
    }
}

/// The position and content of the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trailer {
    pub(crate) index: u64,
    pub(crate) runs: u64,
    pub(crate) sections: u32,
}

impl Trailer {
    pub(crate) fn to_bytes(self, header: &[u8; HEADER], index: &[u8]) -> [u8; TRAILER] {
        let mut bytes = [0; TRAILER];
        bytes[..8].copy_from_slice(&self.index.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.runs.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.sections.to_le_bytes());
        let id = compute_snapshot_id(header, index, &bytes);
        bytes[COVERED..40].copy_from_slice(&id.0);
        bytes[40..].copy_from_slice(&END_MAGIC);
        bytes
    }

    pub(crate) fn read(bytes: &[u8; TRAILER]) -> Result<Self, OpenError> {
        if bytes[40..] != END_MAGIC {
            return Err(OpenError::Incomplete);
        }
        Ok(Self {
            index: u64::from_le_bytes(array(bytes, 0)),
            runs: u64::from_le_bytes(array(bytes, 8)),
            sections: u32::from_le_bytes(array(bytes, 16)),
        })
    }
}

/// Returns the id in a trailer.
pub(crate) fn stated_id(trailer: &[u8; TRAILER]) -> SnapshotId {
    SnapshotId(array(trailer, COVERED))
}

/// Computes the id of a file. It also covers sections and pages, as their checksums are in the
/// index.
pub(crate) fn compute_snapshot_id(
    header: &[u8; HEADER],
    index: &[u8],
    trailer: &[u8; TRAILER],
) -> SnapshotId {
    let mut hash = XxHash3_128::new();
    hash.write(header);
    hash.write(index);
    hash.write(&trailer[..COVERED]);
    SnapshotId(hash.finish_128().to_le_bytes())
}

/// Copies `N` bytes from offset `at`, which must be within bounds.
fn array<const N: usize, const M: usize>(bytes: &[u8; M], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}

/// Recomputes the checksums of the header and index, so that tests can get malformed data past the
/// checksum checks. Files that are too short are left unchanged.
#[doc(hidden)]
pub fn seal(file: &mut [u8]) {
    let Some((header, rest)) = file.split_first_chunk_mut::<HEADER>() else {
        return;
    };
    let checksum = XxHash3_64::oneshot(&header[..56]);
    header[56..].copy_from_slice(&checksum.to_le_bytes());
    let Some((rest, trailer)) = rest.split_last_chunk_mut::<TRAILER>() else {
        return;
    };
    let index = usize::try_from(u64::from_le_bytes(array(trailer, 0))).ok();
    let index = index.and_then(|index| rest.get(index.checked_sub(HEADER)?..));
    if let Some(index) = index {
        let id = compute_snapshot_id(header, index, trailer);
        trailer[COVERED..40].copy_from_slice(&id.0);
    }
}
