//! Snapshots of any size, which stream from disk to disk one block at a time.
//!
//! The state is in immutable files, and the snapshot's data is only a [`Manifest`] that lists them.
//! Successive snapshots may share files. A follower fetches the files that it lacks before its
//! [`Raft`](crate::Raft) sees the snapshot, and resumes after a crash. The driver
//!
//! 1. writes the state with a [`FileWriter`], and compacts the log with [`Manifest::encode`],
//! 2. passes each outgoing message through [`FileMessage::offer`],
//! 3. passes each received [`FileMessage`] to [`SnapshotFiles::receive`],
//! 4. restores the state from the files that [`Manifest::decode`] finds in a snapshot, and
//! 5. removes the files that [`SnapshotFiles::unused`] lists.
//!
//! [`SnapshotFiles`] uses the disk on the caller's thread, and fetches one block for each round
//! trip.
//!
//! ```rust
//! use raft_log::Position;
//! use raft_log::snapshot_files::{FileWriter, Manifest};
//! use raft_log::wal::Memory;
//!
//! let mut disk = Memory::default();
//! let (random_id, last) = (0x5eed, Position { term: 1, index: 9 });
//! let mut writer = FileWriter::new(&mut disk, random_id, last, 1 << 20);
//! writer.append(b"the state")?;
//! let data = Manifest { files: vec![writer.finish()?] }.encode(); // for `Raft::try_compact`
//!
//! let manifest = Manifest::decode(&data)?.expect("a manifest"); // from `Action::Restore`
//! assert_eq!(manifest.files[0].read_block(&disk, 0)?, b"the state");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub(crate) mod download;
mod file;
#[cfg(feature = "wal-files")]
mod io;
mod message;
mod transfer;

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::error::StepError;
use crate::snapshot::MANIFEST_MAGIC;
use crate::wal::StorageError;
pub use file::{FileWriter, SnapshotFile};
#[cfg(feature = "wal-files")]
pub use io::FileReader;
pub use message::FileMessage;
pub use transfer::SnapshotFiles;

/// The format version of manifests and their files.
const VERSION: u8 = 1;

/// Why a snapshot file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The local file with this ID is missing, unreadable or corrupt. Take a new snapshot that does
    /// not use the file.
    #[error("snapshot file {0:016x}.snap is missing or corrupt")]
    Damaged(u64),
    /// The manifest is malformed, or has an unsupported format version.
    #[error("the snapshot's list of files is not in format version {VERSION}")]
    Manifest,
    /// A peer's message is invalid.
    #[error(transparent)]
    Step(#[from] StepError),
    /// The disk has failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The files of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The files. The application defines their contents and order.
    pub files: Vec<SnapshotFile>,
}

impl Manifest {
    /// Encodes the manifest for use as a snapshot's data.
    pub fn encode(&self) -> Arc<[u8]> {
        let words = self.files.iter().flat_map(|file| file.to_words());
        let header = MANIFEST_MAGIC.iter().copied().chain([VERSION]);
        header.chain(words.flat_map(u64::to_le_bytes)).collect()
    }

    /// Decodes a snapshot's data as a manifest. Returns `None` if the data holds the state itself
    /// rather than a manifest.
    ///
    /// # Errors
    ///
    /// [`FileError::Manifest`] if the manifest is malformed or has an unsupported format version.
    pub fn decode(data: &[u8]) -> Result<Option<Self>, FileError> {
        let Some(rest) = data.strip_prefix(MANIFEST_MAGIC) else {
            return Ok(None);
        };
        let rest = rest.strip_prefix(&[VERSION]).ok_or(FileError::Manifest)?;
        let (words, extra_bytes) = rest.as_chunks();
        let (records, extra_words) = words.as_chunks();
        if !extra_bytes.is_empty() || !extra_words.is_empty() {
            return Err(FileError::Manifest);
        }
        let files = records
            .iter()
            .map(|words| SnapshotFile::from_words(words.map(u64::from_le_bytes)));
        let files = files.collect::<Option<_>>().ok_or(FileError::Manifest)?;
        Ok(Some(Self { files }))
    }
}
