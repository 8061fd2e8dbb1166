//! Hashes a state, to compare it with other replicas and with its own earlier digests.

use std::io;

use raft_log::Index;

use super::{Failure, Replica, Results};
use crate::activity::Activity;
use crate::driver::Digest;
use crate::{SnapshotWriter, StateMachine};

/// Added to `Digest::version` if the state has a flattened map. A log may hold a digest from when
/// such maps were hashed unsorted, and digests of different versions do not contradict each other.
const FLATTENED_VERSIONS: u32 = 1 << 31;

#[derive(Clone, Copy)]
pub(super) struct StateDigest {
    pub(super) hash: u64,
    pub(super) has_flattened_map: bool,
    /// The size of the state, unless the state machine has its own digest.
    bytes: Option<u64>,
}

impl StateDigest {
    pub(super) fn of(machine: &impl StateMachine, activity: &Activity) -> io::Result<Self> {
        if let Some(hash) = machine.digest()? {
            return Ok(Self {
                hash,
                has_flattened_map: false,
                bytes: None,
            });
        }
        let mut writer = SnapshotWriter::digest_only(Some(activity));
        machine.save(&mut writer)?;
        Ok(Self {
            hash: writer.digest,
            has_flattened_map: writer.has_flattened_map,
            bytes: Some(writer.bytes),
        })
    }

    fn at<M: StateMachine>(self, index: Index) -> Digest {
        Digest {
            index,
            values: 0,
            version: M::VERSION
                ^ if self.has_flattened_map {
                    FLATTENED_VERSIONS
                } else {
                    0
                },
            memory: Some(self.hash),
        }
    }
}

impl<M: StateMachine> Replica<M> {
    /// Takes the digest that a log entry asks for.
    pub(super) fn take_digest(
        &mut self,
        machine: &mut M,
        results: &mut Results,
    ) -> Result<(), Failure> {
        let (found, index) = (
            self.checked_digest(machine)?,
            self.applied.state.applied.index,
        );
        if self.contradicts_earlier_run(found, index) {
            return Err(Failure::mismatch(
                "the log now yields another state than before the restart: if `apply` or a type \
                 has changed, raise `VERSION` and branch on `Context::version`",
            ));
        }
        match self.applied.takes_batches {
            true => self.commit_checkpoint(machine, false)?,
            false => self.persist(machine, found)?,
        }
        results.digests.push(found.at::<M>(index));
        (results.state_bytes, results.has_checked) = (found.bytes, true);
        Ok(())
    }

    /// Whether a quorum had agreed on another digest at `index` before the node restarted.
    pub(super) fn contradicts_earlier_run(&self, found: StateDigest, index: Index) -> bool {
        self.expected
            .is_some_and(|it| it.index == index && it.contradicts(&found.at::<M>(index)))
    }

    /// Returns the state's digest. Fails if the state has changed without a command, so that a
    /// snapshot does not make the corruption permanent.
    pub(super) fn checked_digest(&mut self, machine: &M) -> Result<StateDigest, Failure> {
        let found = StateDigest::of(machine, &self.applied.activity)?;
        match self.applied.digest.replace(found.hash) {
            Some(before) if before != found.hash => Err(Failure::mismatch(
                "the state has changed without a command: check the storage engine, and that \
                 `save` writes its values in a fixed order",
            )),
            _ => Ok(found),
        }
    }
}
