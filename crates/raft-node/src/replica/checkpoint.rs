//! The two stored forms of a replica's position and sessions.
//!
//! A checkpoint (`RAFTCKP`) is one value, which starts each snapshot and is passed to
//! `StateMachine::persist`. An engine that commits each batch stores records instead (`RAFTREC`):
//! a header, and the sessions in 256 buckets, of which a batch rewrites only those that it changes.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;
use twox_hash::XxHash3_64;

use super::applied::{Applied, Outcome, Replicated};
use super::digest::StateDigest;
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
const HEADER_1: &[u8] = b"RAFTREC\x01";
/// Version 2 is version 1 with an [`Extension`].
const HEADER_2: &[u8] = b"RAFTREC\x02";
/// Precedes the cause of a rejection among the stored replies. No encoded reply starts like this.
const REJECTION: &[u8] = b"RAFTREJ\x01";
/// The lower keys are those of the buckets.
const HEADER_KEY: u16 = 256;

/// The replica's ID, the application's version, the digest, and the rest of the replicated state.
type Stored = (u64, u32, u64, Replicated, Sessions<ByteBuf>);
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
        /// Whether the checksum over that number is right.
        is_id_intact: bool,
    },
    Intact(Box<Checkpoint>),
}

impl EngineCheckpoint {
    pub(super) fn read(machine: &impl StateMachine) -> io::Result<Self> {
        let records = machine.checkpoint_records()?;
        let (head, checkpoint) = if records.is_empty() {
            let bytes = machine.checkpoint()?.unwrap_or_default();
            let checkpoint = Checkpoint::decode(&bytes);
            (bytes, checkpoint)
        } else {
            let header = records.iter().find(|(key, _)| *key == HEADER_KEY);
            let bytes = header.map(|(_, bytes)| bytes.clone()).unwrap_or_default();
            (bytes, Checkpoint::from_records(records))
        };
        Ok(match checkpoint {
            Some(checkpoint) => Self::Intact(Box::new(checkpoint)),
            None if head.is_empty() => Self::Missing,
            None => Self::Damaged {
                replica_id: (head.get(HEADER_1.len()..))
                    .and_then(|rest| postcard::from_bytes(rest).ok()),
                is_id_intact: strip_checksum(&head).is_some(),
            },
        })
    }
}

pub(super) struct Checkpoint {
    pub(super) replica_id: u64,
    pub(super) version: u32,
    /// `None` in records that were written between two digests.
    pub(super) digest: Option<u64>,
    pub(super) state: Replicated,
    sessions: Sessions<ByteBuf>,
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
        let (stored, extension): (Stored, _) = unseal_either(plain, CHECKPOINT_3, bytes)?;
        let (replica_id, version, digest, mut state, sessions) = stored;
        state.extend(extension);
        Some(Self {
            replica_id,
            version,
            digest: Some(digest),
            state,
            sessions,
            has_unsorted_digest,
        })
    }

    /// Returns `None` unless all records are from the same batch.
    pub(super) fn from_records(records: CheckpointRecords) -> Option<Self> {
        let records = BTreeMap::from_iter(records);
        let header = records.get(&HEADER_KEY)?;
        let (header, extension): (Header, _) = unseal_either(HEADER_1, HEADER_2, header)?;
        let (replica_id, version, digest, mut state, evicted, buckets, _) = header;
        state.extend(extension);
        let mut sessions = Sessions::default();
        sessions.evicted = evicted;
        for (bucket, hash) in buckets {
            let bytes = records.get(&bucket.into());
            let bytes = bytes.filter(|bytes| XxHash3_64::oneshot(bytes) == hash)?;
            sessions.merge(frame::decode(bytes).ok()?);
        }
        Some(Self {
            replica_id,
            version,
            digest,
            state,
            sessions,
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
    pub(super) fn reset(&mut self, checkpoint: Option<&Checkpoint>, digest: Option<StateDigest>) {
        let decode = |bytes: &ByteBuf| -> Option<Outcome<M>> {
            match bytes.strip_prefix(REJECTION) {
                Some(cause) => Some(Err(String::from_utf8_lossy(cause).into_owned())),
                None => codec::decode(bytes).ok().map(Ok),
            }
        };
        let sessions = checkpoint.map(|it| it.sessions.map_replies(0..=u8::MAX, decode));
        self.sessions = sessions.unwrap_or_default();
        self.state = checkpoint.map(|it| it.state).unwrap_or_default();
        self.digest = digest.map(|digest| digest.hash);
        self.buckets.clear();
    }

    pub(super) fn encode_checkpoint(&mut self, digest: StateDigest) -> Vec<u8> {
        let sessions = self.encode_replies(0..=u8::MAX);
        let stored: Stored = (
            self.replica_id,
            M::VERSION,
            digest.hash,
            self.state,
            sessions,
        );
        match self.state.extension() {
            Some(extension) => seal(CHECKPOINT_3, &(stored, extension)),
            None => seal(CHECKPOINT_2, &stored),
        }
    }

    /// Returns the header, and the buckets that have changed since the previous call.
    pub(super) fn take_records(&mut self) -> CheckpointRecords {
        let mut records = Vec::new();
        for bucket in self.sessions.take_changed_buckets() {
            let (sessions, mut bytes) = (self.encode_replies(bucket..=bucket), Vec::new());
            if sessions.is_empty() {
                self.buckets.remove(&bucket);
            } else {
                codec::append(&sessions, &mut bytes);
                self.buckets.insert(bucket, XxHash3_64::oneshot(&bytes));
            }
            records.push((bucket.into(), bytes));
        }
        let (id, evicted) = (self.replica_id, self.sessions.evicted);
        // Each header differs from the previous one, because an engine may skip a transaction that
        // changes nothing, and with it the sync.
        self.batches += 1;
        let (digest, state) = (self.digest, self.state);
        let header = (
            id,
            M::VERSION,
            digest,
            state,
            evicted,
            &self.buckets,
            self.batches,
        );
        let header = match state.extension() {
            Some(extension) => seal(HEADER_2, &(header, extension)),
            None => seal(HEADER_1, &header),
        };
        records.push((HEADER_KEY, header));
        records
    }

    fn encode_replies(&mut self, buckets: RangeInclusive<u8>) -> Sessions<ByteBuf> {
        self.sessions.map_replies(buckets, |outcome| {
            let bytes = match outcome {
                Ok(reply) => codec::encode(&mut self.replies, reply),
                Err(cause) => Ok([REJECTION, cause.as_bytes()].concat()),
            };
            bytes.ok().map(ByteBuf::from)
        })
    }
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

fn seal(magic: &[u8], value: &impl Serialize) -> Vec<u8> {
    let mut bytes = magic.to_vec();
    codec::append(value, &mut bytes);
    bytes.extend(XxHash3_64::oneshot(&bytes).to_le_bytes());
    bytes
}

fn strip_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (bytes, checksum) = bytes.split_last_chunk()?;
    (XxHash3_64::oneshot(bytes).to_le_bytes() == *checksum).then_some(bytes)
}

/// Decodes a value in the format `plain`, or with its extension in the format `extended`.
fn unseal_either<T: DeserializeOwned>(
    plain: &[u8],
    extended: &[u8],
    bytes: &[u8],
) -> Option<(T, Option<Extension>)> {
    let bytes = strip_checksum(bytes)?;
    if let Some(bytes) = bytes.strip_prefix(plain) {
        return Some((frame::decode(bytes).ok()?, None));
    }
    let (value, extension) = frame::decode(bytes.strip_prefix(extended)?).ok()?;
    Some((value, Some(extension)))
}
