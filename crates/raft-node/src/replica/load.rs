//! Gives a state machine its state: from the engine's own files, or from a snapshot.

use std::io::{self, BufReader};

use raft_log::Snapshot;
use raft_log::snapshot_files::{FileReader, SnapshotFile};

use super::checkpoint::{Checkpoint, EngineCheckpoint, Invalidation};
use super::digest::StateDigest;
use super::file::CountedReader;
use super::{Failure, Origin, Replica, SnapshotStore, catch_panic, manifest_snapshot_file};
use crate::activity::Activity;
use crate::snapshot::out_of_order_error;
use crate::{Batch, SnapshotReader, StateMachine};

/// What an engine's own checkpoint is worth.
enum EngineState {
    Resumed,
    /// The engine has no state of this replica that reaches the snapshot.
    Behind,
    Unusable,
    LaterVersion,
    Foreign,
}

impl<M: StateMachine> Replica<M> {
    /// Opens the state machine. It resumes from its own checkpoint if that is intact and has
    /// reached `snapshot`, and is restored from `snapshot` otherwise.
    pub(super) fn open_machine(&mut self, snapshot: Option<&Snapshot>) -> Result<M, Failure> {
        let mut machine = (self.open)(self.store.group)?;
        let has_copy = snapshot.is_none_or(|it| it.last().index == 0 || !it.data().is_empty());
        match catch_panic(|| self.resume(&machine, snapshot)) {
            Ok(EngineState::Resumed) => self.begin_service(&mut machine)?,
            Ok(EngineState::Foreign) => return Err(Failure::Foreign),
            Ok(EngineState::Behind) if !has_copy => return Err(Failure::Behind),
            Ok(EngineState::LaterVersion) if !has_copy => return Err(Failure::Downgraded),
            // An error is no evidence of damage, and the engine may have the only copy of a state.
            Err(error) => return Err(Failure::Unreadable(error)),
            _ => self.restore(&mut machine, snapshot)?,
        }
        Ok(machine)
    }

    /// Destroys the state machine of a removed replica, unless its engine has somebody else's data.
    pub(super) fn destroy_machine(&mut self) -> io::Result<()> {
        let mut machine = match self.machine.take() {
            Some(machine) => machine,
            None => {
                let machine = (self.open)(self.store.group)?;
                let found = catch_panic(|| EngineCheckpoint::read(&machine));
                let is_own = found.is_ok_and(|found| self.may_overwrite(&found, None));
                if !is_own {
                    log::warn!(
                        "group {}: the storage engine may not belong to the removed replica, and \
                         is kept: remove its files yourself",
                        self.store.group
                    );
                    return Ok(());
                }
                machine
            }
        };
        // `destroy` may keep the records, which a later replica would take for a stranger's. It
        // must run even on a disk that is too full for this batch.
        let _only_a_precaution = catch_panic(|| invalidate(&mut machine));
        machine.destroy()
    }

    fn resume(&mut self, machine: &M, snapshot: Option<&Snapshot>) -> io::Result<EngineState> {
        let found = EngineCheckpoint::read(machine)?;
        if !self.may_overwrite(&found, snapshot) {
            return Ok(EngineState::Foreign);
        }
        let checkpoint = match found {
            EngineCheckpoint::Missing => return Ok(EngineState::Behind),
            EngineCheckpoint::Intact(it) if it.replica_id == self.applied.replica_id => it,
            _ => return Ok(EngineState::Unusable),
        };
        if checkpoint.state.applied.index < snapshot.map_or(0, |it| it.last().index) {
            return Ok(EngineState::Behind);
        }
        if checkpoint.version > M::VERSION {
            return Ok(EngineState::LaterVersion);
        }
        self.origin = match checkpoint.version == M::VERSION {
            true => Origin::Engine,
            false => Origin::EngineOfEarlierVersion,
        };
        self.applied.reset(Some(*checkpoint), None);
        Ok(EngineState::Resumed)
    }

    /// Replaces the state. The engine is untouched unless the whole snapshot is intact.
    pub(super) fn restore(
        &mut self,
        machine: &mut M,
        snapshot: Option<&Snapshot>,
    ) -> Result<(), Failure> {
        self.reader = None;
        self.origin = Origin::Snapshot;
        match snapshot.filter(|snapshot| snapshot.last().index > 0) {
            Some(snapshot) => {
                let file = manifest_snapshot_file(snapshot.data()).ok_or(Failure::Damaged)?;
                let (checkpoint, digest) =
                    load_file(machine, &self.store, file, &self.applied.activity)?;
                self.applied.reset(Some(checkpoint), digest);
                // Take the applied position from the snapshot rather than the checkpoint, because a
                // group that was restored from a backup starts at a later position.
                self.applied.state.applied = snapshot.last();
            }
            None => {
                clear(machine)?;
                self.applied.reset(None, None);
            }
        }
        self.begin_service(machine)
    }
}

fn clear(machine: &mut impl StateMachine) -> io::Result<()> {
    invalidate(machine)?;
    machine.clear()
}

fn invalidate(machine: &mut impl StateMachine) -> io::Result<()> {
    // An engine whose records cannot be read may still be repaired by `clear`.
    if catch_panic(|| machine.checkpoint_records()).is_ok_and(|records| !records.is_empty()) {
        machine.apply_batch(Batch::new(&mut Invalidation, true))?;
    }
    Ok(())
}

/// Returns the checkpoint with which a snapshot file starts, if that can be read.
pub(super) fn read_checkpoint(store: &SnapshotStore, file: SnapshotFile) -> Option<Checkpoint> {
    let files = store.files();
    let mut input = BufReader::new(FileReader::new(&files, file));
    let (_, bytes) = SnapshotReader::new(&mut input).read_pair().ok()??;
    Checkpoint::decode(&bytes)
}

/// Loads a snapshot file, and checks the result against the file's digest.
pub(super) fn load_file<M: StateMachine>(
    machine: &mut M,
    store: &SnapshotStore,
    file: SnapshotFile,
    activity: &Activity,
) -> Result<(Checkpoint, Option<StateDigest>), Failure> {
    let files = store.files();
    for block in 0..file.blocks() {
        activity.step();
        file.read_block(&files, block)
            .map_err(|_| Failure::Damaged)?;
    }
    let mut input = BufReader::new(CountedReader(FileReader::new(&files, file), activity));
    let mut input = SnapshotReader::new(&mut input);
    let checkpoint = input
        .read_pair()?
        .and_then(|(_, bytes)| Checkpoint::decode(&bytes));
    let Some(checkpoint) = checkpoint.filter(|it| it.version <= M::VERSION) else {
        return Err(Failure::Outdated(
            "a later version has written the snapshot".to_owned(),
        ));
    };
    clear(machine)?;
    machine.load(&mut input)?;
    if !input.is_at_end()? {
        return Err(out_of_order_error("the end").into());
    }
    let found = checkpoint.comparable_digest::<M>();
    let found = found
        .map(|_| StateDigest::of(machine, activity))
        .transpose()?;
    if found.is_some_and(|found| !checkpoint.matches(found)) {
        return Err(Failure::mismatch(
            "the loaded state differs from the saved one: check `clear` and `load`, and that \
             `save` writes its values in a fixed order, or raise `VERSION` if a type has changed",
        ));
    }
    Ok((checkpoint, found))
}
