//! Makes a replica's state durable, and tests that its snapshots load.

use std::io;
use std::sync::Arc;

use raft_log::{Index, Position, Snapshot};

use super::applied::Applied;
use super::checkpoint::EngineCheckpoint;
use super::digest::{PendingDigest, StateDigest};
use super::load::load_file;
use super::{Failure, Replica, Results, SnapshotStore, catch_panic, manifest_snapshot_file};
use crate::activity::Activity;
use crate::disk::Storage;
use crate::{SnapshotWriter, StateMachine};

/// The result of saving a snapshot: the position of its last entry, and the data that Raft stores
/// for it. A snapshot without data refers to the engine's checkpoint.
pub(crate) type Saved = io::Result<(Position, Arc<[u8]>)>;

#[derive(Clone)]
pub(crate) struct Save {
    /// The index of the task's last entry. The save is skipped if the storage engine has resumed
    /// from a later checkpoint.
    pub(crate) index: Index,
    pub(crate) file_id: u64,
    /// Whether a snapshot file must be written, because a checkpoint in the engine is not enough.
    pub(crate) needs_file: bool,
    pub(crate) is_backup: bool,
    /// Whether a state machine without a scratch instance may test the snapshot by loading it
    /// itself.
    pub(crate) may_reload: bool,
    /// The space that a scratch instance must leave on the engine's volume.
    pub(crate) reserve_bytes: u64,
    pub(crate) activity: Activity,
}

/// A snapshot file that is about to be written.
struct NewFile {
    store: SnapshotStore,
    save: Save,
    last: Position,
}

/// What a snapshot file starts with.
struct Head {
    /// Whether the values are tested while they are written.
    reads_back: bool,
    digest: PendingDigest,
    checkpoint: Box<dyn FnOnce(StateDigest) -> Vec<u8> + Send>,
}

impl NewFile {
    fn write(
        &self,
        head: Head,
        write_state: impl FnOnce(&mut SnapshotWriter<'_>) -> io::Result<()>,
    ) -> io::Result<Arc<[u8]>> {
        let activity = &self.save.activity;
        let checkpoint = (head.checkpoint)(head.digest.finish(activity)?);
        self.store
            .write(self.save.file_id, self.last, activity, |output| {
                let mut output = SnapshotWriter::new(output);
                output.reads_back = head.reads_back;
                output.write_pair(&[], &checkpoint)?;
                catch_panic(|| write_state(&mut output))
            })
    }

    /// Tests the written file in the scratch instance, if there is one.
    fn finish(self, written: io::Result<Arc<[u8]>>, scratch: Option<impl StateMachine>) -> Saved {
        let Some(mut scratch) = scratch else {
            return Ok((self.last, written?));
        };
        let tested = written.and_then(|data| {
            let load = || {
                let file = manifest_snapshot_file(&data).ok_or(Failure::Damaged)?;
                // An engine may take twice the space of its snapshot.
                if scratch.free_bytes() < self.save.reserve_bytes + 2 * file.size() {
                    let group = self.store.group;
                    log::warn!("group {group}: the engine's volume has no room to test a snapshot");
                    return Ok(());
                }
                load_file(&mut scratch, &self.store, file, &self.save.activity).map(drop)
            };
            catch_panic(load).map_err(|failure| self.discard(&data, &failure))?;
            Ok((self.last, data))
        });
        if let Err(error) = catch_panic(|| scratch.destroy()) {
            let group = self.store.group;
            log::warn!("group {group}: cannot destroy the scratch state machine: {error}");
        }
        tested
    }

    /// Removes a file that has failed to load, and returns the error to report.
    fn discard(&self, data: &[u8], failure: &Failure) -> io::Error {
        if let Some(file) = manifest_snapshot_file(data) {
            let _removed_at_next_start = self.store.files().remove(&file.name());
        }
        io::Error::other(match failure {
            Failure::Damaged => "it is corrupt when it is read back: check the disk".to_owned(),
            failure => format!("it cannot be loaded again, because {failure}"),
        })
    }
}

impl<M: StateMachine> Replica<M> {
    /// Saves the state as far as that needs the state machine, and leaves the rest in
    /// `results.save`. Returns the state machine, which may have been reopened.
    pub(super) fn save(
        &mut self,
        mut machine: M,
        save: Save,
        results: &mut Results,
    ) -> Result<M, Failure> {
        let last = self.applied.state.applied;
        let is_durable = self.make_durable(&mut machine)?;
        if is_durable && !save.needs_file {
            results.save = Some(Box::new(move || Ok((last, Arc::default()))));
            return Ok(machine);
        }
        // Reloading would block or disturb the readers and writers that these engines exist for.
        let needs_scratch = self.applied.takes_batches || self.reader.is_some();
        let scratch = machine.open_scratch().and_then(|scratch| match scratch {
            None if needs_scratch && save.is_backup => Err(io::Error::other(
                "it could not be tested: implement `StateMachine::open_scratch`",
            )),
            scratch => Ok(scratch),
        });
        let scratch = match scratch {
            Ok(scratch) => scratch,
            Err(error) => {
                results.save = Some(Box::new(|| Err(error)));
                return Ok(machine);
            }
        };
        let should_reload = save.may_reload && !needs_scratch;
        // A database may lack the room for the test in its scratch instance.
        let reads_back = scratch.is_none() || self.applied.takes_batches;
        let head = Head {
            reads_back,
            digest: self.begin_digest(&machine, reads_back)?,
            checkpoint: Box::new(self.applied.freeze_checkpoint()),
        };
        let file = NewFile {
            store: self.store.clone(),
            save,
            last,
        };
        if let Some(write_state) = machine.save_in_background()? {
            results.is_untested = scratch.is_none();
            results.save = Some(Box::new(move || {
                let written = file.write(head, write_state);
                file.finish(written, scratch)
            }));
            return Ok(machine);
        }
        let written = file.write(head, |output| machine.save(output));
        match &written {
            Ok(data) if scratch.is_none() && should_reload => {
                machine =
                    catch_panic(|| self.reload(machine, last, data)).inspect_err(|failure| {
                        let error = file.discard(data, failure);
                        results.save = Some(Box::new(|| Err(error)));
                    })?;
            }
            _ => results.is_untested = scratch.is_none(),
        }
        results.save = Some(Box::new(move || file.finish(written, scratch)));
        Ok(machine)
    }

    /// Replaces the state by its new snapshot. After a failure, the state is rebuilt from the
    /// previous snapshot and the log.
    fn reload(&mut self, mut machine: M, last: Position, data: &Arc<[u8]>) -> Result<M, Failure> {
        let snapshot = Snapshot::new(last, Arc::default(), data.clone());
        if catch_panic(|| self.restore(&mut machine, Some(&snapshot))).is_ok() {
            return Ok(machine);
        }
        // A restart would load into a new instance, which does not depend on `clear`.
        drop(machine);
        let mut machine = (self.open)(self.store.group)?;
        match self.restore(&mut machine, Some(&snapshot)) {
            // Only the new file is damaged, so the replica needs no repair from the leader.
            Err(Failure::Damaged) => Err(Failure::mismatch("the disk returns other contents")),
            result => result.map(|()| machine),
        }
    }

    /// Returns whether the engine now has the state on its own disk.
    fn make_durable(&mut self, machine: &mut M) -> Result<bool, Failure> {
        if !self.applied.takes_batches {
            return Ok(false);
        }
        self.commit_checkpoint(machine, true)?;
        // The records may be many, and one test shows whether the engine stores them.
        if !self.stores_records {
            match EngineCheckpoint::read(machine)? {
                EngineCheckpoint::Missing => return Ok(false),
                EngineCheckpoint::Intact(it) if it.state.applied == self.applied.state.applied => {}
                _ => {
                    return Err(Failure::mismatch(
                        "`checkpoint_records` does not return the latest records: `apply_batch` \
                         must store each one in place of that with the same key",
                    ));
                }
            }
            self.stores_records = true;
        }
        Ok(true)
    }
}

/// Writes what a snapshot of a new group with this state would hold.
pub(crate) fn write_first_snapshot<M: StateMachine>(
    machine: &M,
    last: Position,
    output: &mut dyn io::Write,
) -> io::Result<()> {
    let mut applied = Applied::<M>::new(0, Activity::default());
    applied.state.applied = last;
    applied.state.last_command = last.index;
    let digest = StateDigest::of(machine, &applied.activity)?;
    let mut output = SnapshotWriter::new(output);
    output.write_pair(&[], &applied.freeze_checkpoint()(digest))?;
    machine.save(&mut output)
}
