//! Hashes a state, to compare it with other replicas and with its own earlier digests.

use std::io;

use raft_log::Index;

use super::{Failure, Origin, Replica, Results, catch_panic};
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

/// A digest that is known, or that can be computed without the state machine.
pub(super) enum PendingDigest {
    Known(StateDigest),
    Frozen(HashFn),
}

type HashFn = Box<dyn FnOnce(&Activity) -> io::Result<StateDigest> + Send>;

/// Computes a digest beside the commands. Also returns the size of the state, if it measures that.
pub(crate) type DigestJob = Box<dyn FnOnce() -> io::Result<(Digest, Option<u64>)> + Send>;

impl PendingDigest {
    fn begin(
        machine: &impl StateMachine,
        is_database: bool,
        reads_back: bool,
        activity: &Activity,
    ) -> io::Result<Self> {
        if let Some(hash) = machine.digest_in_background()? {
            return Ok(Self::Frozen(Box::new(|_| hash().map(StateDigest::given))));
        }
        if let Some(hash) = machine.digest()? {
            return Ok(Self::Known(StateDigest::given(hash)));
        }
        if is_database && let Some(save) = machine.save_in_background()? {
            return Ok(Self::Frozen(Box::new(move |activity| {
                StateDigest::of_output(save, reads_back, activity)
            })));
        }
        StateDigest::of_output(|output| machine.save(output), reads_back, activity).map(Self::Known)
    }

    pub(super) fn finish(self, activity: &Activity) -> io::Result<StateDigest> {
        match self {
            Self::Known(digest) => Ok(digest),
            Self::Frozen(hash) => catch_panic(|| hash(activity)),
        }
    }
}

impl StateDigest {
    pub(super) fn of(machine: &impl StateMachine, activity: &Activity) -> io::Result<Self> {
        PendingDigest::begin(machine, false, false, activity)?.finish(activity)
    }

    fn given(hash: u64) -> Self {
        Self {
            hash,
            has_flattened_map: false,
            bytes: None,
        }
    }

    fn of_output(
        save: impl FnOnce(&mut SnapshotWriter<'_>) -> io::Result<()>,
        reads_back: bool,
        activity: &Activity,
    ) -> io::Result<Self> {
        let mut writer = SnapshotWriter::digest_only(Some(activity));
        writer.reads_back = reads_back;
        save(&mut writer)?;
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
    /// Whether to take the digest that the entry at `index` asks for. One that a later entry of the
    /// task supersedes would only delay the replay.
    pub(super) fn needs_digest_at(&self, index: Index, is_latest: bool) -> bool {
        let verified = self.expected.map_or(0, |it| it.index);
        match self.origin {
            Origin::Snapshot => is_latest || index == verified,
            Origin::Engine | Origin::EngineOfEarlierVersion => is_latest && index > verified,
        }
    }

    /// Whether the state continues one that a quorum has shared before the restart.
    pub(super) fn resumes_verified_state(&self) -> bool {
        let is_comparable = |it: Digest| it.version & !FLATTENED_VERSIONS == M::VERSION;
        self.origin == Origin::Engine && self.expected.is_some_and(is_comparable)
    }

    /// Takes the digest that a log entry asks for, or leaves it to a job.
    pub(super) fn take_digest(
        &mut self,
        machine: &M,
        results: &mut Results,
    ) -> Result<(), Failure> {
        let index = self.applied.state.applied.index;
        let expected = self.expected.filter(|it| it.index == index);
        let pending = self.begin_digest(machine, false)?;
        if matches!(pending, PendingDigest::Frozen(_)) && expected.is_none() {
            results.digest_job = Some(Box::new(move || {
                let found = pending.finish(&Activity::default())?;
                Ok((found.at::<M>(index), found.bytes))
            }));
            return Ok(());
        }
        let found = pending.finish(&self.applied.activity)?;
        if expected.is_some_and(|it| it.contradicts(&found.at::<M>(index))) {
            return Err(Failure::mismatch(
                "the log now yields another state than before the restart: if `apply` or a type \
                 has changed, raise `VERSION` and branch on `Context::version`",
            ));
        }
        results.digests.push(found.at::<M>(index));
        results.state_bytes = found.bytes;
        results.has_checked = true;
        Ok(())
    }

    /// Begins the state's digest. Fails if that shows at once that the state has changed without a
    /// command, so that a snapshot does not make the corruption permanent.
    pub(super) fn begin_digest(
        &mut self,
        machine: &M,
        reads_back: bool,
    ) -> Result<PendingDigest, Failure> {
        let applied = &mut self.applied;
        let pending = PendingDigest::begin(
            machine,
            applied.takes_batches,
            reads_back,
            &applied.activity,
        )?;
        if let PendingDigest::Known(found) = &pending
            && (applied.digest.replace(found.hash)).is_some_and(|before| before != found.hash)
        {
            return Err(Failure::mismatch(
                "the state has changed without a command: check the storage engine, and that \
                 `save` writes its values in a fixed order",
            ));
        }
        Ok(pending)
    }
}
