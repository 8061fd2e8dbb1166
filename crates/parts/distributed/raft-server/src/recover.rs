//! Disaster recovery: creates a new cluster from one data directory or
//! [online backup](crate::client::Client::backup), after quorum is permanently lost.
//!
//! All entries of that log are applied, committed or not. Committed entries that never reached it
//! are lost.

use std::fs::{self, File};
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, Result, bail, ensure};
use raft_log::wal::{Files, Recovery, Wal, WalError};
use raft_log::{HardState, Membership, NodeId, PersistentState, Position, Snapshot, Term};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::error::Error;
use crate::program::Program;
use crate::protocol::Lost;
use crate::store::{SnapshotWriter, Store, is_corruption};
use crate::{data_dir, identity};

/// A read-only view of a surviving data directory.
#[derive(Debug)]
pub struct RecoverySource<P> {
    log: Recovery,
    dir: PathBuf,
    program: PhantomData<fn() -> P>,
    /// Keeps a server from starting on the directory while it is being read.
    _lock: Option<File>,
}

impl<P: Program> RecoverySource<P> {
    /// Reads the data directory of a stopped server, a copy of one, or an online backup.
    ///
    /// # Errors
    ///
    /// If a server uses the data directory, or its log cannot be read.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        Ok(Self::read_log(dir)?)
    }

    fn read_log(dir: &Path) -> Result<Self> {
        let lock = lock(dir)?;
        let path = dir.join("log");
        let log = Recovery::read(&Files::new(&path)).map_err(|error| match error {
            WalError::Empty | WalError::Storage(raft_log::wal::StorageError::NotFound) => {
                anyhow::anyhow!("{} has no log: is it a data directory?", dir.display())
            }
            error => anyhow::Error::from(error).context(path.display().to_string()),
        })?;
        ensure!(
            log.boot.snapshot.last().index > 0 || !data_dir::is_backup(dir),
            "the backup in {} is damaged: use another one",
            dir.display()
        );
        ensure!(
            log.boot.snapshot.last().index > 0 || log_starts_at_index_one(&log.boot),
            "the log in {} lacks its first entries: use another server's data directory, or an \
             older backup",
            dir.display()
        );
        Ok(Self {
            log,
            dir: dir.to_path_buf(),
            program: PhantomData,
            _lock: lock,
        })
    }

    /// Whether the source is an online backup.
    pub fn is_backup(&self) -> bool {
        data_dir::is_backup(&self.dir)
    }

    /// The last intact entry of the log. A new cluster keeps at least the entries up to it.
    pub fn last(&self) -> Position {
        last_log_position(&self.log.boot)
    }

    /// The latest term that the server knew.
    pub fn term(&self) -> u64 {
        self.log.boot.hard_state.term
    }

    /// The latest membership in the log, committed or not.
    pub fn members(&self) -> Membership {
        data_dir::latest_membership(&self.log.boot).clone()
    }

    /// Acknowledged entries that are corrupt or missing on disk.
    pub fn lost(&self) -> Option<Lost> {
        let floor = self.log.boot.hard_state.floor.index;
        let first = self.last().index + 1;
        (first <= floor).then_some(Lost { first, last: floor })
    }

    /// Copies the database to `path` and opens the copy, because opening modifies the file.
    ///
    /// Returns the store only if it is intact and useful: either the log continues from its last
    /// applied entry, or it holds the results of entries that are missing from the log.
    fn copy_database(&self, path: &Path) -> Result<Option<Store<P>>> {
        let Ok(mut source) = File::open(self.dir.join(data_dir::DATABASE)) else {
            return Ok(None);
        };
        let mut options = durable_files::private_options();
        let mut copy = options.write(true).create(true).truncate(true).open(path)?;
        if io::copy(&mut source, &mut copy).is_ok() {
            match Store::open(path) {
                Ok(store)
                    if store.is_continued_by(&self.log.boot)
                        || self.lost().is_some() && store.applied() > self.last() =>
                {
                    return Ok(Some(store));
                }
                Err(error) if !is_corruption(&error) => return Err(error.into()),
                _ => {}
            }
        }
        fs::remove_file(path)?;
        Ok(None)
    }

    /// Builds the latest state at `path`, from the database or else from the snapshot.
    fn replay(&self, path: &Path) -> Result<Store<P>> {
        let boot = &self.log.boot;
        let mut store = match self.copy_database(path)? {
            Some(store) => store,
            None => {
                let (mut store, files) = (Store::open(path)?, self.dir.join(data_dir::SNAPSHOTS));
                store.install(&boot.snapshot, &files, &AtomicBool::new(false))?;
                store
            }
        };
        let first_unapplied = boot
            .entries
            .partition_point(|entry| entry.at.index <= store.applied().index);
        store.run(&boot.entries[first_unapplied..], |_, _| {})?;
        // Also apply the entries after a gap in the log, such as a corrupt snapshot record, if the
        // database already covers the gap.
        while let Some((_, Some(entry))) = boot.beyond.get(&(store.applied().index + 1)) {
            store.run(std::slice::from_ref(entry), |_, _| {})?;
        }
        Ok(store)
    }

    /// Calls `visit` with each key and value, in key order.
    ///
    /// # Errors
    ///
    /// If `visit` fails, or the temporary directory is full.
    pub fn values(
        &self,
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> Result<(), Error> {
        let dir = tempfile::tempdir()?;
        let mut store = self.replay(&dir.path().join("state"))?;
        Ok(store.for_each_value(&mut visit)?)
    }

    /// Creates the data directory of a new single-member cluster that has the recovered state.
    ///
    /// # Errors
    ///
    /// If `dir` is not empty, or the disk fails. The WAL is then not created.
    pub fn begin_cluster(&self, dir: &Path, cluster: &str, id: NodeId) -> Result<(), Error> {
        Ok(self.create_data_dir(dir, cluster, id)?)
    }

    fn create_data_dir(&self, dir: &Path, cluster: &str, id: NodeId) -> Result<()> {
        if fs::read_dir(dir).is_ok_and(|mut files| files.next().is_some()) {
            bail!("{} is not empty: choose a new directory", dir.display());
        }
        durable_files::create_dir_all(dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        let mut store = self.replay(&dir.join(data_dir::DATABASE))?;
        let last = store.applied();
        store.reset_cluster_metadata()?;
        store.commit()?;
        let data = write_snapshot(dir, last, SnapshotWriter::INLINE_MAX, &mut |output| {
            Ok(store.view()?.write(output)?)
        })?;
        // Start in a term that no recovered entry has.
        write_log(dir, (cluster, id), self.term() + 1, last, data)
    }
}

/// Writes a snapshot for the data directory `dir`. Returns the data for `write_log`.
pub(crate) fn write_snapshot(
    dir: &Path,
    last: Position,
    inline_max: u64,
    write: &mut dyn FnMut(&mut dyn io::Write) -> Result<()>,
) -> Result<Arc<[u8]>> {
    let snapshot_dir = dir.join(data_dir::SNAPSHOTS);
    durable_files::create_dir_all(&snapshot_dir)?;
    let mut storage = Files::new(&snapshot_dir);
    let mut writer = SnapshotWriter::new(&mut storage, getrandom::u64()?, last, inline_max);
    write(&mut writer)?;
    Ok(writer.finish()?)
}

/// Writes the identity of a sole member, and a log that holds only a snapshot.
pub(crate) fn write_log(
    dir: &Path,
    (cluster, id): (&str, NodeId),
    term: Term,
    last: Position,
    data: Arc<[u8]>,
) -> Result<()> {
    durable_files::create_dir_all(&dir.join("log"))?;
    let members = Arc::new(Membership::of([id]));
    let boot = PersistentState {
        hard_state: HardState {
            term,
            ..HardState::default()
        },
        snapshot: Snapshot::new(last, members, data),
        entries: Vec::new(),
        applied: last.index,
        ..PersistentState::joining()
    };
    identity::write(dir, cluster, id)?;
    // Create the WAL last: a server refuses to start with an identity but no WAL.
    Wal::create(
        Files::new(&dir.join("log")),
        Wal::<Files>::SEGMENT_BYTES,
        &boot,
    )?;
    Ok(())
}

fn log_starts_at_index_one(boot: &PersistentState) -> bool {
    boot.entries.first().is_none_or(|entry| entry.at.index == 1)
}

fn last_log_position(boot: &PersistentState) -> Position {
    let entry = boot.entries.last().map(|entry| entry.at);
    let snapshot_last = boot.snapshot.last();
    entry.map_or(snapshot_last, |at| at.max(snapshot_last))
}

/// Locks the state database, which fails while a server has it open.
fn lock(dir: &Path) -> Result<Option<File>> {
    let path = dir.join(data_dir::DATABASE);
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Err(Errno::WOULDBLOCK) => bail!(
            "a server uses {}: stop it first, or use a copy made while it was stopped",
            dir.display()
        ),
        // Ignore other errors, because some network file systems do not support locks.
        _ => Ok(Some(file)),
    }
}
