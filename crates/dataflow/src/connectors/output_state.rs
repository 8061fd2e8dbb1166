//! The state of a sink's outputs, as stored in snapshots.

use std::io::{self, ErrorKind};

use crc32fast::Hasher;
use serde::{Deserialize, Serialize, Serializer};

use crate::body::message::from_bytes;
use crate::{CommitPoint, Output, TaskError};

/// The snapshot state of one sink task.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SinkState {
    /// The ID of the snapshot that captured this state. Restoring a savepoint renumbers the
    /// manifest but not this field, so a mismatch reveals a rollback. `None` tells the task that
    /// other runs may have rewritten the outputs since the capture.
    pub(crate) snapshot: Option<u64>,
    /// The task's own output, and any outputs inherited from tasks that a scale-down removed.
    pub(crate) outputs: Vec<OutputState>,
    /// Outputs that the sink wrote before it moved to another location.
    pub(crate) former: Vec<FormerOutput>,
    /// After a rollback, the outputs written by the abandoned runs. The task must reset or check
    /// them.
    pub(crate) abandoned: Vec<FormerOutput>,
}

/// An output of an earlier run, with the length that it should have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerOutput {
    pub(crate) subtask: u32,
    pub(crate) location: String,
    pub(crate) length: u64,
}

impl SinkState {
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let publications = Vec::from_iter(self.outputs.iter().map(|state| state.publication));
        if publications.iter().all(|state| *state == Publication::Done) {
            return append(MAGIC, self);
        }
        append(MAGIC_WITH_PUBLICATIONS, &(self, publications))
    }

    pub(crate) fn from_bytes(bytes: &[u8], subtask: u32) -> Result<Self, TaskError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        if let Some(rest) = bytes.strip_prefix(MAGIC) {
            return from_bytes(rest);
        }
        if let Some(rest) = bytes.strip_prefix(MAGIC_WITH_PUBLICATIONS) {
            let (mut sink, publications): (Self, Vec<Publication>) = from_bytes(rest)?;
            for (state, publication) in sink.outputs.iter_mut().zip(publications) {
                state.publication = publication;
            }
            return Ok(sink);
        }
        // Version 1: the end of the output, and the prepared transactions with their offsets.
        let (end, prepared): (u64, Vec<(u64, Vec<u8>)>) = from_bytes(bytes)?;
        let committed = prepared.first().map_or(end, |(offset, _)| *offset);
        let output = OutputState {
            committed,
            checksum_start: committed,
            prepared: prepared.into_iter().map(|(_, bytes)| bytes).collect(),
            ..OutputState::empty(subtask, None)
        };
        Ok(Self {
            outputs: vec![output],
            ..Self::default()
        })
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct OutputState {
    pub(crate) subtask: u32,
    pub(crate) location: Option<String>,
    /// The number of bytes that are known to be written.
    pub(crate) committed: u64,
    /// Bytes before this offset were written by a release without checksums.
    checksum_start: u64,
    /// The CRC-32 of the committed bytes from `checksum_start` onwards. Unlike XXH3, a CRC can be
    /// extended given only its previous value.
    checksum: u32,
    /// The transactions after the committed bytes. Any of them may be written already.
    #[serde(serialize_with = "serialize_byte_strings")]
    pub(crate) prepared: Vec<Vec<u8>>,
    /// Version 3 stores this after the sink's other state.
    #[serde(skip)]
    pub(crate) publication: Publication,
}

/// Whether an output may hold committed bytes that its readers cannot see yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Publication {
    #[default]
    Done,
    Pending,
    /// The input has ended, so the commit of this snapshot must publish all bytes.
    Due,
}

/// How the contents of an output relate to its state in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// No difference was found, or the output cannot be read.
    Consistent,
    PreparedDiffer,
    CommittedDiffer,
}

impl OutputState {
    pub(crate) fn empty(subtask: u32, location: Option<String>) -> Self {
        Self {
            subtask,
            location,
            ..Self::default()
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.committed == 0 && self.prepared.is_empty()
    }

    /// Returns whether nothing remains to be written or published.
    pub(crate) fn is_complete(&self) -> bool {
        self.prepared.is_empty() && self.publication == Publication::Done
    }

    /// Lets an output that delays publication publish its committed bytes.
    pub(crate) fn publish(
        &mut self,
        output: &mut dyn Output,
        is_last: bool,
    ) -> Result<(), TaskError> {
        self.publication = Publication::Done;
        if output.delays_publication() && self.committed > 0 {
            let published = output.publish(is_last);
            published.map_err(TaskError::io("publishing the output"))?;
            if !is_last {
                self.publication = Publication::Pending;
            }
        }
        Ok(())
    }

    /// Returns the length after all prepared transactions.
    pub(crate) fn final_length(&self) -> u64 {
        let lengths = self.prepared.iter().map(|bytes| bytes.len() as u64);
        lengths.fold(self.committed, u64::saturating_add)
    }

    /// Counts `bytes` as committed.
    pub(crate) fn advance(&mut self, bytes: &[u8]) {
        let mut hasher = Hasher::new_with_initial(self.checksum);
        hasher.update(bytes);
        self.checksum = hasher.finalize();
        self.committed = self.committed.saturating_add(bytes.len() as u64);
    }

    pub(crate) fn commit(
        &mut self,
        output: &mut dyn Output,
        bytes: &[u8],
    ) -> Result<(), TaskError> {
        let written = output.write_at(self.committed, bytes);
        written.map_err(TaskError::io("writing the output"))?;
        self.advance(bytes);
        Ok(())
    }

    /// Returns the points at which the output may validly end, which are before each prepared
    /// transaction and after the last.
    pub(crate) fn commit_points(&self) -> Vec<CommitPoint> {
        let mut state = Self {
            committed: self.committed,
            checksum: self.checksum,
            ..Self::default()
        };
        let transactions = [&[][..]]
            .into_iter()
            .chain(self.prepared.iter().map(Vec::as_slice));
        transactions
            .map(|bytes| {
                state.advance(bytes);
                CommitPoint {
                    length: state.committed,
                    checksum: state.checksum,
                }
            })
            .collect()
    }

    /// Compares the output's contents with the stored checksums. Reads the entire output.
    pub(crate) fn compare(&self, output: &mut dyn Output) -> io::Result<Contents> {
        let mut prepared = Hasher::new();
        self.prepared
            .iter()
            .for_each(|bytes| prepared.update(bytes));
        let end = self.final_length();
        Ok(
            if checksum_differs(output, self.checksum_start, self.committed, self.checksum)? {
                Contents::CommittedDiffer
            } else if checksum_differs(output, self.committed, end, prepared.finalize())? {
                Contents::PreparedDiffer
            } else {
                Contents::Consistent
            },
        )
    }
}

/// Returns `magic` followed by `value`, without a second copy of the transactions.
fn append(magic: &[u8], value: &impl Serialize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, magic.to_vec()).expect("a vector takes any bytes")
}

/// In postcard, this gives the same bytes as the derived code, which writes them one at a time.
fn serialize_byte_strings<S: Serializer>(all: &[Vec<u8>], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(all.iter().map(|bytes| serde_bytes::Bytes::new(bytes)))
}

fn checksum_differs(
    output: &mut dyn Output,
    start: u64,
    end: u64,
    checksum: u32,
) -> io::Result<bool> {
    let (mut hasher, mut buffer) = (Hasher::new(), Vec::new());
    for offset in (start..end).step_by(READ_BYTES) {
        let left = usize::try_from(end - offset).unwrap_or(usize::MAX);
        buffer.resize(left.min(READ_BYTES), 0);
        match output.read_back(offset, &mut buffer) {
            Ok(()) => hasher.update(&buffer),
            Err(error) => {
                return match error.kind() {
                    ErrorKind::Unsupported => Ok(false),
                    ErrorKind::UnexpectedEof | ErrorKind::NotFound => Ok(true),
                    _ => Err(error),
                };
            }
        }
    }
    Ok(hasher.finalize() != checksum)
}

/// The prefix of version 2 sink state. It consists of an overlong varint, which cannot start
/// version 1 state, and the version number.
const MAGIC: &[u8] = b"\x80\0\x02";
/// The prefix of version 3, which only outputs that delay publication need.
const MAGIC_WITH_PUBLICATIONS: &[u8] = b"\x80\0\x03";
const READ_BYTES: usize = 1 << 20;
