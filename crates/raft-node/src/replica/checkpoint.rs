//! The two stored forms of a replica's position and sessions.
//!
//! A checkpoint (`RAFTCKP`) is one value, which starts each snapshot. An engine stores records
//! instead (`RAFTREC`): a header, the sessions in 256 buckets, and the chunks of named commands. A
//! batch rewrites only the records that it changes.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use twox_hash::XxHash3_64;

use super::applied::{Applied, Replicated};
use super::digest::StateDigest;
use super::named::{CHUNKS_MAX, Chunk, NamedCommands};
use super::sessions::Sessions;
use crate::identity::GroupIdentity;
use crate::state_machine::{ApplyFn, BatchSource};
use crate::{CheckpointRecords, StateMachine, codec, frame};

/// Version 1 is only read.
const CHECKPOINT_1: &[u8] = b"RAFTCKP\x01";
/// Version 2 differs only in how its digest treats flattened maps.
const CHECKPOINT_2: &[u8] = b"RAFTCKP\x02";
/// Version 3 is version 2 with an [`Extension`]. A group uses it once it has an identity.
const CHECKPOINT_3: &[u8] = b"RAFTCKP\x03";
/// Version 4 has an optional extension and the named commands. A group uses it once it has any.
const CHECKPOINT_4: &[u8] = b"RAFTCKP\x04";
const HEADER_1: &[u8] = b"RAFTREC\x01";
/// Version 2 is version 1 with an [`Extension`].
const HEADER_2: &[u8] = b"RAFTREC\x02";
/// Version 3 has an optional extension and the number of chunks. A group uses it once it has any.
const HEADER_3: &[u8] = b"RAFTREC\x03";
/// The lower keys are those of the buckets, and the higher ones those of the chunks.
const HEADER_KEY: u16 = 256;
/// Under this key, an engine may return the checkpoint that it has stored for an earlier release.
const CHECKPOINT_KEY: u16 = u16::MAX;

/// The replica's ID, the application's version, the digest, and the rest of the replicated state.
type Stored = (u64, u32, u64, Replicated, Sessions);
/// Like `Stored`, but with `Sessions::evicted` and the hash of each bucket in place of the
/// sessions, and with the number of the batch.
type Header = (
    u64,
    u32,
    Option<u64>,
    Replicated,
    u64,
    BTreeMap<u8, u64>,
    u64,
);

/// The group's identity, and its elapsed time in microseconds.
type Extension = (GroupIdentity, u64);

/// What an engine has stored about its state.
pub(super) enum EngineCheckpoint {
    /// The engine is empty, keeps no checkpoint, or was being cleared.
    Missing,
    Damaged {
        /// The number in the place of the replica's ID.
        replica_id: Option<u64>,
    },
    Intact(Box<Checkpoint>),
}

impl EngineCheckpoint {
    pub(super) fn read(machine: &impl StateMachine) -> io::Result<Self> {
        let records = BTreeMap::from_iter(machine.checkpoint_records()?);
        let (head, checkpoint) = match (records.get(&HEADER_KEY), records.get(&CHECKPOINT_KEY)) {
            (Some(header), _) => (header, Checkpoint::from_records(&records)),
            (None, Some(whole)) => (whole, Checkpoint::decode(whole)),
            (None, None) => return Ok(Self::Missing),
        };
        Ok(match checkpoint {
            Some(checkpoint) => Self::Intact(Box::new(checkpoint)),
            None if head.is_empty() => Self::Missing,
            None => Self::Damaged {
                replica_id: (head.get(HEADER_1.len()..))
                    .and_then(|rest| postcard::from_bytes(rest).ok()),
            },
        })
    }
}

pub(super) struct Checkpoint {
    pub(super) replica_id: u64,
    pub(super) version: u32,
    /// `None` in an engine's records, because no start reads a whole engine to compare it.
    digest: Option<u64>,
    pub(super) state: Replicated,
    sessions: Sessions,
    chunks: VecDeque<Chunk>,
    /// Whether the digest depends on the order in which flattened maps happened to be written.
    has_unsorted_digest: bool,
}

impl Checkpoint {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let has_unsorted_digest = bytes.starts_with(CHECKPOINT_1);
        let plain = match has_unsorted_digest {
            true => CHECKPOINT_1,
            false => CHECKPOINT_2,
        };
        let (stored, extension, chunks): (Stored, _, _) =
            unseal([plain, CHECKPOINT_3, CHECKPOINT_4], bytes)?;
        let (replica_id, version, digest, mut state, sessions) = stored;
        state.extend(extension);
        Some(Self {
            replica_id,
            version,
            digest: Some(digest),
            state,
            sessions,
            chunks,
            has_unsorted_digest,
        })
    }

    /// Returns `None` unless all records are from the same batch.
    fn from_records(records: &BTreeMap<u16, Vec<u8>>) -> Option<Self> {
        let header = records.get(&HEADER_KEY)?;
        let (header, extension, chunk_count): (Header, _, u64) =
            unseal([HEADER_1, HEADER_2, HEADER_3], header)?;
        let (replica_id, version, _, mut state, evicted, buckets, _) = header;
        state.extend(extension);
        let mut sessions = Sessions::default();
        sessions.evicted = evicted;
        for (bucket, hash) in buckets {
            let bytes = records.get(&bucket.into());
            let bytes = bytes.filter(|bytes| XxHash3_64::oneshot(bytes) == hash)?;
            sessions.merge(frame::decode(bytes).ok()?);
        }
        let read_chunk = |number| {
            let chunk: Chunk =
                frame::decode(strip_checksum(records.get(&chunk_key(number))?)?).ok()?;
            (chunk.number == number).then_some(chunk)
        };
        let numbers = chunk_count.saturating_sub(CHUNKS_MAX as u64)..chunk_count;
        Some(Self {
            replica_id,
            version,
            digest: None,
            state,
            sessions,
            chunks: numbers.map(read_chunk).collect::<Option<_>>()?,
            has_unsorted_digest: false,
        })
    }

    /// The digest to compare a state of `M` with. Those of other versions cannot be compared.
    pub(super) fn comparable_digest<M: StateMachine>(&self) -> Option<u64> {
        self.digest.filter(|_| self.version == M::VERSION)
    }

    pub(super) fn matches(&self, found: StateDigest) -> bool {
        self.digest == Some(found.hash) || self.has_unsorted_digest && found.has_flattened_map
    }

    /// Whether this state has all the commands of `other`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let has_same_identity =
            self.state.identity.is_some() && self.state.identity == other.state.identity;
        let has_same_history = has_same_identity || self.replica_id == other.replica_id;
        has_same_history && self.state.applied.index >= other.state.applied.index
    }
}

impl Replicated {
    fn extension(&self) -> Option<Extension> {
        Some((self.identity?, self.elapsed_micros))
    }

    fn extend(&mut self, extension: Option<Extension>) {
        if let Some((identity, elapsed_micros)) = extension {
            self.identity = Some(identity);
            self.elapsed_micros = elapsed_micros;
        }
    }
}

impl<M: StateMachine> Applied<M> {
    /// Continues from `checkpoint`, or from the start. `digest` is that of the state machine.
    pub(super) fn reset(&mut self, checkpoint: Option<Checkpoint>, digest: Option<StateDigest>) {
        let (state, sessions, chunks) = match checkpoint {
            Some(it) => (it.state, it.sessions, it.chunks),
            None => Default::default(),
        };
        self.state = state;
        self.sessions = sessions;
        self.sessions.measure();
        self.named = NamedCommands::new(chunks);
        self.digest = digest.map(|digest| digest.hash);
        self.buckets.clear();
    }

    /// Returns a function that completes the present checkpoint with the state's digest.
    pub(super) fn freeze_checkpoint(&self) -> impl FnOnce(StateDigest) -> Vec<u8> + use<M> {
        let mut rest = Vec::new();
        codec::append(&(self.state, &self.sessions), &mut rest);
        let chunks = Some(&self.named.chunks).filter(|it| !it.is_empty());
        let magics = [CHECKPOINT_2, CHECKPOINT_3, CHECKPOINT_4];
        let magic = append_extensions(magics, self.state.extension(), chunks, &mut rest);
        let replica_id = self.replica_id;
        move |digest| seal(magic, &(replica_id, M::VERSION, digest.hash), &rest)
    }

    /// Returns the header, and the buckets and chunks that have changed since the previous call.
    pub(super) fn take_records(&mut self) -> CheckpointRecords {
        let mut records = Vec::new();
        for bucket in self.sessions.take_changed_buckets() {
            let mut bytes = Vec::new();
            self.sessions.encode_bucket(bucket, &mut bytes);
            if bytes.is_empty() {
                self.buckets.remove(&bucket);
            } else {
                self.buckets.insert(bucket, XxHash3_64::oneshot(&bytes));
            }
            records.push((bucket.into(), bytes));
        }
        for chunk in self.named.take_changed() {
            records.push((chunk_key(chunk.number), seal(&[], chunk, &[])));
        }
        // Each header differs from the previous one, because an engine may skip a transaction that
        // changes nothing, and with it the sync.
        self.batches += 1;
        let header = (
            self.replica_id,
            M::VERSION,
            None::<u64>,
            self.state,
            self.sessions.evicted,
            &self.buckets,
            self.batches,
        );
        let mut rest = Vec::new();
        let chunk_count = Some(self.named.chunk_count()).filter(|count| *count > 0);
        let magics = [HEADER_1, HEADER_2, HEADER_3];
        let magic = append_extensions(magics, self.state.extension(), chunk_count, &mut rest);
        records.push((HEADER_KEY, seal(magic, &header, &rest)));
        records
    }
}

fn chunk_key(number: u64) -> u16 {
    let place = u16::try_from(number % CHUNKS_MAX as u64).expect("there are fewer chunks");
    HEADER_KEY + 1 + place
}

/// A batch that only invalidates the header, so that a crash while a snapshot is being loaded does
/// not leave a valid checkpoint beside a part of the state.
pub(super) struct Invalidation;

impl<M: StateMachine> BatchSource<M> for Invalidation {
    fn apply(&mut self, _: &mut ApplyFn<'_, M>) -> io::Result<()> {
        Ok(())
    }

    fn take_records(&mut self) -> CheckpointRecords {
        vec![(HEADER_KEY, Vec::new())]
    }
}

/// Appends what the later versions of a format add, and returns the magic number of the earliest
/// version that can hold it. Nodes of an earlier release can thus read all that they can apply.
fn append_extensions<'a>(
    [plain, extended, with_names]: [&'a [u8]; 3],
    extension: Option<Extension>,
    names: Option<impl Serialize>,
    output: &mut Vec<u8>,
) -> &'a [u8] {
    match (extension, names) {
        (None, None) => plain,
        (Some(extension), None) => {
            codec::append(&extension, output);
            extended
        }
        (extension, Some(names)) => {
            codec::append(&(extension, names), output);
            with_names
        }
    }
}

fn seal(magic: &[u8], value: &impl Serialize, rest: &[u8]) -> Vec<u8> {
    let mut bytes = magic.to_vec();
    codec::append(value, &mut bytes);
    bytes.extend(rest);
    bytes.extend(XxHash3_64::oneshot(&bytes).to_le_bytes());
    bytes
}

fn strip_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (bytes, checksum) = bytes.split_last_chunk()?;
    (XxHash3_64::oneshot(bytes).to_le_bytes() == *checksum).then_some(bytes)
}

/// Decodes a value with all that [`append_extensions`] has added.
fn unseal<T: DeserializeOwned, Names: DeserializeOwned + Default>(
    [plain, extended, with_names]: [&[u8]; 3],
    bytes: &[u8],
) -> Option<(T, Option<Extension>, Names)> {
    let bytes = strip_checksum(bytes)?;
    if let Some(bytes) = bytes.strip_prefix(plain) {
        return Some((frame::decode(bytes).ok()?, None, Names::default()));
    }
    if let Some(bytes) = bytes.strip_prefix(extended) {
        let (value, extension) = frame::decode(bytes).ok()?;
        return Some((value, Some(extension), Names::default()));
    }
    frame::decode(bytes.strip_prefix(with_names)?).ok()
}
