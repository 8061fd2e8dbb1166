//! Manifests: the metadata of a complete snapshot, with the files of each task.
//!
//! See [`recovery`](crate::recovery) for an example.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::SnapshotId;

/// A task of a job: one of the parallel instances of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Task {
    /// The index of the task's operator.
    pub operator: u32,
    /// The index of this instance.
    pub subtask: u32,
}

/// A file of a snapshot, which later snapshots may share.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct File {
    /// The file's name in the storage: up to 200 ASCII letters, digits, `-`, `_` and `.`,
    /// not starting with a dot.
    pub name: String,
    /// The snapshot that wrote the file.
    pub since: u64,
    /// The file's length in bytes.
    pub length: u64,
    /// XXH3 of the file's contents.
    pub checksum: u64,
}

/// The contribution of one task to a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Part {
    /// The key groups of the task's state.
    pub groups: Range<u32>,
    /// The task's state files: a full snapshot, followed by incremental ones.
    pub state: Vec<File>,
    /// The messages recorded in the task's channels.
    pub channels: Vec<File>,
    /// The encoded read position from which a source resumes.
    pub cursor: Vec<u8>,
    /// A sink's prepared but uncommitted output, including output prepared for earlier snapshots.
    #[serde(with = "serde_bytes")]
    pub transactions: Vec<u8>,
}

/// The metadata of a complete snapshot. See [`recovery`](crate::recovery) for an example.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Manifest {
    /// The snapshot ID.
    pub id: u64,
    /// The number of key groups of the job.
    pub key_groups: u32,
    /// The parts of all tasks.
    pub parts: Vec<(Task, Part)>,
}

/// The reason why a manifest could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The input is too short, or does not start with the manifest signature.
    #[error("not a manifest")]
    Magic,
    /// The version is not supported.
    #[error("version {0} of the format is not known")]
    Version(u8),
    /// The checksum does not match.
    #[error("the checksum does not match")]
    Checksum,
    /// The checksum is correct, but the contents are invalid.
    #[error("not well formed")]
    Form,
    /// A file name is invalid, and could refer to a file outside the storage.
    #[error("the name of a file is not allowed")]
    Name,
    /// The manifest has two parts for the same task.
    #[error("task {}.{} has two parts", .0.operator, .0.subtask)]
    Twice(Task),
}

impl File {
    /// Describes a file that snapshot `since` wrote, computing its length and checksum.
    #[must_use]
    pub fn of(name: String, since: SnapshotId, bytes: &[u8]) -> Self {
        Self {
            name,
            since: since.0,
            length: u64::try_from(bytes.len()).unwrap_or(u64::MAX),
            checksum: XxHash3_64::oneshot(bytes),
        }
    }

    /// Returns whether `bytes` have this file's length and checksum.
    #[must_use]
    pub fn matches(&self, bytes: &[u8]) -> bool {
        u64::try_from(bytes.len()) == Ok(self.length) && XxHash3_64::oneshot(bytes) == self.checksum
    }
}

impl Part {
    /// Returns the part's state files and channel files.
    pub fn files(&self) -> impl Iterator<Item = &File> {
        self.state.iter().chain(&self.channels)
    }
}

impl Manifest {
    /// Returns the file name of a snapshot's manifest. The names sort in the order of the snapshot
    /// IDs.
    #[must_use]
    pub fn name(id: SnapshotId) -> String {
        format!("{NAME_PREFIX}{:020}", id.0)
    }

    /// Returns the snapshot whose manifest has this name.
    #[must_use]
    pub fn id_of(name: &str) -> Option<SnapshotId> {
        let digits = name.strip_prefix(NAME_PREFIX)?;
        let id = digits.parse().ok().map(SnapshotId)?;
        (id.0 < ID_MAX && Self::name(id) == name).then_some(id)
    }

    /// Encodes the manifest. The result consists of the signature `CLMF`, the format version, the
    /// postcard-encoded manifest, and a little-endian XXH3 checksum of the preceding bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        // Encoding cannot fail, because the output is a vector and all sequence lengths are known.
        encode_with_checksum(VERSION, |bytes| {
            postcard::serialize_with_flavor(self, bytes).unwrap_or_default()
        })
    }

    /// Encodes the manifest with application metadata, such as operator names, in format version 2.
    #[must_use]
    pub fn to_bytes_with_notes(&self, notes: &[u8]) -> Vec<u8> {
        encode_with_checksum(VERSION_WITH_NOTES, |bytes| {
            postcard::serialize_with_flavor(&(self, notes), bytes).unwrap_or_default()
        })
    }

    /// Decodes a manifest, and discards any application metadata (notes) stored with it.
    ///
    /// # Errors
    ///
    /// If the signature, version or checksum is wrong, or the contents are invalid.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ManifestError> {
        Ok(Self::from_bytes_with_notes(bytes)?.0)
    }

    /// Decodes a manifest and its application metadata (notes). The notes are empty in format
    /// version 1.
    ///
    /// # Errors
    ///
    /// Like [`from_bytes`](Self::from_bytes).
    pub fn from_bytes_with_notes(bytes: &[u8]) -> Result<(Self, Vec<u8>), ManifestError> {
        let (body, checksum) = bytes.split_last_chunk().ok_or(ManifestError::Magic)?;
        if !body.starts_with(MAGIC) {
            return Err(ManifestError::Magic);
        }
        if XxHash3_64::oneshot(body) != u64::from_le_bytes(*checksum) {
            return Err(ManifestError::Checksum);
        }
        Self::parse(body)
    }

    /// Decodes a manifest whose trailing checksum has been removed.
    pub(crate) fn parse(body: &[u8]) -> Result<(Self, Vec<u8>), ManifestError> {
        let (version, rest) = match body.get(MAGIC.len()..) {
            Some([version, rest @ ..]) => (*version, rest),
            _ => return Err(ManifestError::Version(0)),
        };
        let parsed = match version {
            VERSION => postcard::take_from_bytes(rest)
                .map(|(manifest, rest): (Self, _)| ((manifest, Vec::new()), rest)),
            VERSION_WITH_NOTES => postcard::take_from_bytes(rest),
            other => return Err(ManifestError::Version(other)),
        };
        let ((manifest, notes), rest) = parsed.map_err(|_| ManifestError::Form)?;
        if !rest.is_empty() {
            return Err(ManifestError::Form);
        }
        manifest.validate()?;
        Ok((manifest, notes))
    }

    fn validate(&self) -> Result<(), ManifestError> {
        let mut tasks = BTreeSet::new();
        for (task, part) in &self.parts {
            if !tasks.insert(task) {
                return Err(ManifestError::Twice(*task));
            }
            if part.groups.start > part.groups.end || part.groups.end > self.key_groups {
                return Err(ManifestError::Form);
            }
            if part.files().any(|file| !is_valid_name(&file.name)) {
                return Err(ManifestError::Name);
            }
        }
        Ok(())
    }

    /// Returns the files of all parts of the snapshot.
    pub fn files(&self) -> impl Iterator<Item = &File> {
        self.parts.iter().flat_map(|(_, part)| part.files())
    }

    /// Returns the part of the snapshot that `task` contributed.
    #[must_use]
    pub fn part(&self, task: Task) -> Option<&Part> {
        let mut parts = self.parts.iter();
        parts
            .find(|(owner, _)| *owner == task)
            .map(|(_, part)| part)
    }
}

fn encode_with_checksum(version: u8, write: impl FnOnce(Vec<u8>) -> Vec<u8>) -> Vec<u8> {
    let mut bytes = Vec::from(*MAGIC);
    bytes.push(version);
    let mut bytes = write(bytes);
    let checksum = XxHash3_64::oneshot(&bytes);
    bytes.extend(checksum.to_le_bytes());
    bytes
}

/// Returns whether a file name is valid, which rules out path traversal.
fn is_valid_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=NAME_MAX).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(allowed)
}

/// The maximum length of a file name in bytes.
pub(crate) const NAME_MAX: usize = 200;
const MAGIC: &[u8; 4] = b"CLMF";
const VERSION: u8 = 1;
/// The format version that adds application metadata (notes).
const VERSION_WITH_NOTES: u8 = 2;
const NAME_PREFIX: &str = "manifest-";
/// Exclusive upper bound for snapshot IDs.
pub(crate) const ID_MAX: u64 = 1 << 62;
