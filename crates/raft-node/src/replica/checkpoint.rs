//! Saves and restores a replica, and checks each stored state against its digest.

use std::io::{self, BufReader};
use std::sync::Arc;

use raft_log::snapshot_files::FileReader;
use raft_log::{Index, Snapshot};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use twox_hash::XxHash3_64;

use super::sessions::Sessions;
use super::{
    Failure, Replica, Replicated, Results, Save, Saved, catch_panic, manifest_snapshot_file,
};
use crate::driver::Digest;
use crate::snapshot::out_of_order_error;
use crate::{SnapshotReader, SnapshotWriter, StateMachine, codec, frame};

/// The format of a checkpoint, which is also the first pair of each snapshot.
const MAGIC: &[u8] = b"RAFTCKP\x01";

#[derive(Serialize, Deserialize)]
struct Checkpoint {
    replica_id: u64,
    version: u32,
    digest: u64,
    state: Replicated,
    sessions: Sessions<ByteBuf>,
}

impl Checkpoint {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (bytes, checksum) = bytes.split_last_chunk()?;
        let is_intact = XxHash3_64::oneshot(bytes).to_le_bytes() == *checksum;
        frame::decode(bytes.strip_prefix(MAGIC).filter(|_| is_intact)?).ok()
    }

    /// Whether the state of `machine` matches the checkpoint's digest. Returns `true` for a
    /// checkpoint from another version, whose digest cannot be compared.
    fn matches<M: StateMachine>(&self, machine: &M) -> io::Result<bool> {
        Ok(self.version != M::VERSION || state_digest_and_size(machine)?.0 == self.digest)
    }
}

impl<M: StateMachine> Replica<M> {
    /// Resumes from the engine's checkpoint if the checkpoint is intact and has reached `index`.
    /// Returns whether it has resumed.
    pub(super) fn resume(&mut self, machine: &M, index: Index) -> bool {
        let checkpoint = catch_panic(|| machine.checkpoint()).ok().flatten();
        let checkpoint = checkpoint
            .as_deref()
            .and_then(Checkpoint::decode)
            .filter(|it| {
                it.replica_id == self.replica_id
                    && it.state.applied.index >= index
                    && it.version <= M::VERSION
            });
        let Some(checkpoint) = checkpoint else {
            return false;
        };
        let is_intact = catch_panic(|| checkpoint.matches(machine)).unwrap_or(false);
        match is_intact {
            true => self.adopt_checkpoint(&checkpoint),
            false => log::warn!(
                "group {}: the storage engine does not match its checkpoint; rebuilding it",
                self.store.group
            ),
        }
        is_intact
    }

    fn adopt_checkpoint(&mut self, checkpoint: &Checkpoint) {
        self.sessions = checkpoint
            .sessions
            .map_replies(|bytes| codec::decode(bytes).ok());
        self.state = checkpoint.state;
        self.digest = (checkpoint.version == M::VERSION).then_some(checkpoint.digest);
    }

    /// Replaces the state. The engine is untouched unless the whole snapshot is intact.
    pub(super) fn restore(
        &mut self,
        machine: &mut M,
        snapshot: Option<&Snapshot>,
    ) -> Result<(), Failure> {
        let Some(snapshot) = snapshot.filter(|snapshot| snapshot.last().index > 0) else {
            (self.state, self.sessions, self.digest) = Default::default();
            return Ok(machine.clear()?);
        };
        let (file, files) = (
            manifest_snapshot_file(snapshot.data()).ok_or(Failure::Damaged)?,
            self.store.files(),
        );
        if (0..file.blocks()).any(|block| file.read_block(&files, block).is_err()) {
            return Err(Failure::Damaged);
        }
        let mut input = BufReader::new(FileReader::new(&files, file));
        let mut input = SnapshotReader::new(&mut input);
        let checkpoint = input
            .read_pair()?
            .and_then(|(_, bytes)| Checkpoint::decode(&bytes));
        let Some(checkpoint) = checkpoint.filter(|it| it.version <= M::VERSION) else {
            return Err(Failure::Outdated(
                "a later version has written the snapshot".to_owned(),
            ));
        };
        machine.clear()?;
        machine.load(&mut input)?;
        if !input.is_at_end()? {
            return Err(out_of_order_error("the end").into());
        }
        if !checkpoint.matches(machine)? {
            return Err(mismatch_failure(
                "the loaded state differs from the saved one: check `clear` and `load`, or raise \
                 `VERSION` if a type has changed",
            ));
        }
        self.adopt_checkpoint(&checkpoint);
        // Take the applied position from the snapshot rather than the checkpoint, because a group
        // that was restored from a backup starts at a later position.
        self.state.applied = snapshot.last();
        Ok(())
    }

    pub(super) fn take_digest(
        &mut self,
        machine: &mut M,
        results: &mut Results,
    ) -> Result<(), Failure> {
        self.sessions.evict_idle(self.state.unix_millis);
        let (hash, state_bytes) = self.checked_digest(machine)?;
        let digest = Digest {
            index: self.state.applied.index,
            values: 0,
            version: M::VERSION,
            memory: Some(hash),
        };
        if self
            .expected
            .is_some_and(|it| it.index == digest.index && it.contradicts(&digest))
        {
            return Err(mismatch_failure(
                "the log now yields another state than before the restart: if `apply` or a type \
                 has changed, raise `VERSION` and branch on `Context::version`",
            ));
        }
        machine.persist(&self.checkpoint(hash))?;
        results.digests.push(digest);
        (results.state_bytes, results.has_checked) = (state_bytes, true);
        Ok(())
    }

    /// Returns the state's digest. Fails if the state has changed without a command, so that a
    /// snapshot does not make the corruption permanent.
    pub(super) fn checked_digest(&mut self, machine: &M) -> Result<(u64, Option<u64>), Failure> {
        let (hash, bytes) = state_digest_and_size(machine)?;
        match self
            .digest
            .replace(hash)
            .is_none_or(|before| before == hash)
        {
            true => Ok((hash, bytes)),
            false => Err(mismatch_failure(
                "the state has changed without a command: check the storage engine",
            )),
        }
    }

    fn checkpoint(&mut self, digest: u64) -> Vec<u8> {
        let sessions = self.sessions.map_replies(|reply| {
            codec::encode(&mut self.replies, reply)
                .ok()
                .map(ByteBuf::from)
        });
        let mut bytes = MAGIC.to_vec();
        let (replica_id, state) = (self.replica_id, self.state);
        codec::append(
            &Checkpoint {
                replica_id,
                version: M::VERSION,
                digest,
                state,
                sessions,
            },
            &mut bytes,
        );
        bytes.extend(XxHash3_64::oneshot(&bytes).to_le_bytes());
        bytes
    }

    /// Starts saving the state, and returns a function that finishes the snapshot. A snapshot
    /// without data refers to the engine's checkpoint.
    pub(super) fn save(
        &mut self,
        machine: &mut M,
        save: Save,
    ) -> Result<Box<dyn FnOnce() -> Saved + Send>, Failure> {
        let (digest, _) = self.checked_digest(machine)?;
        let (checkpoint, last, store) = (
            self.checkpoint(digest),
            self.state.applied,
            self.store.clone(),
        );
        if machine.persist(&checkpoint)? && !save.needs_file {
            return Ok(Box::new(move || Ok((last, Arc::default()))));
        }
        type WriteState<'a> = Box<dyn FnOnce(&mut SnapshotWriter<'_>) -> io::Result<()> + 'a>;
        let write = move |write_state: WriteState<'_>| {
            let data = store.write(save.file_id, last, |output| {
                let mut output = SnapshotWriter::new(output);
                output.write_pair(&[], &checkpoint)?;
                catch_panic(|| write_state(&mut output))
            });
            Ok((last, data?))
        };
        if let Some(write_state) = machine.save_in_background()? {
            return Ok(Box::new(move || write(write_state)));
        }
        let saved = write(Box::new(|output| machine.save(output)));
        Ok(Box::new(move || saved))
    }
}

/// Returns the digest, and the size of the state if that is known.
fn state_digest_and_size(machine: &impl StateMachine) -> io::Result<(u64, Option<u64>)> {
    if let Some(digest) = machine.digest()? {
        return Ok((digest, None));
    }
    let mut writer = SnapshotWriter::digest_only();
    machine.save(&mut writer)?;
    Ok((writer.digest, Some(writer.bytes)))
}

fn mismatch_failure(message: &str) -> Failure {
    io::Error::other(message).into()
}
