//! Opens and creates a server's data directory.
//!
//! - `log/`: the write-ahead log (WAL) with snapshots, which is the source of truth.
//! - `snapshots/`: the files of a snapshot that is too large for the WAL.
//! - `state.redb`: the state machine, which can be rebuilt from these two.
//! - `identity`: cluster name, node ID and directory ID; see [`identity`].
//! - `lives`: the server's recent [incarnations](crate::incarnations).
//! - `ran`: the last applied entry, for diagnostics.
//! - `diverged`: exists while the state is known to differ from the cluster's.
//! - `online-backup`: marks an online backup, on which no server may start.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, Result, bail, ensure};
use durable_files::NewFile;
use raft_log::wal::{Files, Kind, Recovery, State, StorageError, Wal, WalError};
use raft_log::{HardState, Membership, NodeId, Payload, PersistentState, Write};

use crate::error::Error;
use crate::identity;
use crate::panics::contain;
use crate::program::Program;
use crate::protocol::Lost;
use crate::store::{Store, StoreError, is_corruption};

/// The subdirectory with snapshot files.
pub(crate) const SNAPSHOTS: &str = "snapshots";
/// The empty file that marks an online backup.
pub(crate) const BACKUP: &str = "online-backup";
/// The file with the state machine.
pub(crate) const DATABASE: &str = "state.redb";

/// The state recovered from a data directory at startup.
#[derive(Debug)]
pub(crate) struct Opened<P> {
    /// The write-ahead log.
    pub(crate) wal: Wal<Files>,
    /// The state machine, applied up to `boot.applied`.
    pub(crate) store: Store<P>,
    /// The argument of [`raft_log::Raft::new`].
    pub(crate) boot: PersistentState,
    /// Acknowledged entries that are corrupt or missing on disk.
    pub(crate) lost: Option<Lost>,
}

/// Opens or creates the data directory of server `id`. `members` is the initial membership of a new
/// cluster, or empty if the server joins an existing one.
///
/// # Errors
///
/// If the data directory belongs to another server, is in use, or has lost its log.
pub(crate) fn open_or_create<P: Program>(
    dir: &Path,
    cluster: &str,
    id: NodeId,
    members: &Membership,
) -> Result<Opened<P>> {
    ensure!(
        !is_backup(dir),
        "{} is a backup: use `{} recover` to create a data directory from it",
        dir.display(),
        P::NAME
    );
    if *members != Membership::default() {
        members.validate().context("invalid initial members")?;
    }
    durable_files::create_dir_all(dir)
        .and_then(|()| durable_files::create_dir_all(&dir.join("log")))
        .with_context(|| dir.display().to_string())?;
    let identity = identity::read(dir, cluster, id)?;
    let mut store = open_state(&dir.join(DATABASE), id)?;
    let (mut wal, recovery) = open_log(&dir.join("log"), identity.is_some(), members)?;
    // Write the identity after the WAL exists. An identity without a WAL then proves that the WAL
    // was lost, and such a server must not start: it could vote twice in one term.
    if identity.is_none_or(|identity| identity.dir_id.is_none()) {
        identity::write(dir, cluster, id)?;
    }
    let mut boot = recovery.boot.clone();
    if is_wal_empty(&boot) {
        reset_log(
            &mut wal,
            &mut boot,
            PersistentState::bootstrap(members.clone()),
        )?;
    }
    let lost = recovery.missing().map(|missing| Lost {
        first: *missing.start(),
        last: *missing.end(),
    });
    // Refuse to start if the only server has lost log entries. Check this before the database is
    // reset, because it may still hold the results of those entries.
    if let Some(lost) = lost
        && members.members().into_iter().eq([id])
        && latest_membership(&boot).members().is_subset(&[id].into())
        && store.addresses().is_empty()
    {
        bail!(
            "the log in {} has lost {lost}, and there is no other server to repair it: restore a \
             backup, or use `{} recover`",
            dir.display(),
            P::NAME
        );
    }
    durable_files::create_dir_all(&dir.join(SNAPSHOTS))?;
    boot.applied = reconcile_store_with_log(&mut store, &boot, dir).context(
        "cannot rebuild the state from the snapshot (if it is damaged, remove this server from the \
         cluster, and add it again with an empty data directory)",
    )?;
    Ok(Opened {
        wal,
        store,
        boot,
        lost,
    })
}

pub(crate) fn is_backup(dir: &Path) -> bool {
    dir.join(BACKUP).is_file()
}

/// The latest membership in the log, committed or not.
pub(crate) fn latest_membership(boot: &PersistentState) -> &Membership {
    let mut entries = boot.entries.iter().rev();
    let latest = entries.find_map(|entry| match &entry.payload {
        Payload::Membership(members) => Some(members),
        _ => None,
    });
    latest.unwrap_or_else(|| boot.snapshot.membership())
}

/// Whether the WAL has no vote, entry or snapshot.
pub(crate) fn is_wal_empty(boot: &PersistentState) -> bool {
    let PersistentState {
        hard_state,
        snapshot,
        entries,
        beyond,
        ..
    } = boot;
    let log_is_empty = entries.is_empty() && beyond.is_empty() && snapshot.last().index == 0;
    log_is_empty && *hard_state == HardState::default()
}

/// Durably resets the WAL to `initial`, unless `boot` already equals it.
pub(crate) fn reset_log(
    wal: &mut Wal<Files>,
    boot: &mut PersistentState,
    initial: PersistentState,
) -> Result<()> {
    if *boot != initial {
        wal.append(Write {
            hard_state: Some(initial.hard_state),
            snapshot: Some(initial.snapshot.clone()),
            discard_log: true,
            ..Write::default()
        })?;
        wal.sync()?;
        *boot = initial;
    }
    Ok(())
}

/// Another server holds the lock on the data directory.
#[derive(Debug, thiserror::Error)]
#[error("another server uses {0}")]
struct Locked(String);

/// Whether a data directory cannot be opened because it is in use.
pub(crate) fn is_locked(error: &anyhow::Error) -> bool {
    error.is::<Locked>()
}

/// Opens the state database. An unreadable one is deleted, and later rebuilt from the WAL.
fn open_state<P: Program>(path: &Path, id: NodeId) -> Result<Store<P>> {
    match Store::open(path) {
        Err(StoreError::Locked) => bail!(Locked(path.display().to_string())),
        Err(error) if is_corruption(&error) => {
            let name = path.display();
            let message = format!("{name} is corrupt ({error}); rebuilding it from the log");
            let _panicked = contain(|| P::report(id, &message));
            fs::remove_file(path)?;
            Ok(Store::open(path)?)
        }
        store => Ok(store?),
    }
}

fn open_log(
    dir: &Path,
    has_identity: bool,
    members: &Membership,
) -> Result<(Wal<Files>, Recovery)> {
    let bytes = Wal::<Files>::SEGMENT_BYTES;
    match Wal::open(Files::new(dir), bytes) {
        Err(WalError::Empty) if !has_identity => {
            let boot = PersistentState::bootstrap(members.clone());
            Wal::create(Files::new(dir), bytes, &boot)?;
            Ok(Wal::open(Files::new(dir), bytes)?)
        }
        Err(WalError::Empty | WalError::Unreadable) => bail!(
            "the log in {} is missing or unreadable, so this server has lost its votes: remove it \
             from the cluster, and add a server with a new ID and an empty data directory",
            dir.display()
        ),
        // Report a locked log as a locked data directory. A server that is shutting down may
        // release its database before its log.
        Err(WalError::Storage(StorageError::IN_USE)) => bail!(Locked(dir.display().to_string())),
        opened => opened.with_context(|| dir.display().to_string()),
    }
}

/// Returns the applied index. If the last applied entry is not in the recovered log, first resets
/// the state machine to the snapshot.
fn reconcile_store_with_log<P: Program>(
    store: &mut Store<P>,
    boot: &PersistentState,
    dir: &Path,
) -> Result<u64> {
    if store.is_continued_by(boot) {
        return Ok(store.applied().index);
    }
    store.install(
        &boot.snapshot,
        &dir.join(SNAPSHOTS),
        &AtomicBool::new(false),
    )?;
    Ok(boot.snapshot.last().index)
}

/// Replaces a file atomically, and syncs both the file and its directory.
pub(crate) fn write_durably(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let new = NewFile::create_at(dir.join("new"), &dir.join(name))?;
    new.file().write_all(bytes)?;
    new.keep()?;
    Ok(())
}

/// Length of a WAL record's header.
const HEADER_BYTES: u64 = 160;

/// Injects disk corruption: flips a bit in the middle of a stopped server's WAL. Returns the index
/// of the corrupted entry.
///
/// # Errors
///
/// If the log cannot be read, is damaged already, or has no entry.
pub fn flip_a_bit(dir: &Path) -> Result<u64, Error> {
    Ok(corrupt_middle_entry(dir)?)
}

fn corrupt_middle_entry(dir: &Path) -> Result<u64> {
    let dir = dir.join("log");
    let recovery = Recovery::read(&Files::new(&dir))?;
    ensure!(recovery.is_intact(), "the log is already corrupt");
    let snapshot_last = recovery.boot.snapshot.last().index;
    let segments = recovery.segments.iter().flat_map(|segment| {
        let records = segment.records.iter();
        records.map(|record| (segment.number, record))
    });
    let entries = segments.filter(|(_, record)| {
        record.kind == Some(Kind::Command)
            && record.state == State::Intact
            && record.at.index > snapshot_last
    });
    let entries: Vec<_> = entries.collect();
    let (segment, record) = entries.get(entries.len() / 2).context("the log is empty")?;
    let offset = record.offset + HEADER_BYTES + record.length / 2;
    let name = dir.join(format!("{segment:016x}.log"));
    let file = File::options().read(true).write(true).open(name)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ 0x10], offset)?;
    file.sync_all()?;
    let recovery = Recovery::read(&Files::new(&dir))?;
    ensure!(!recovery.is_intact(), "the flipped bit was not detected");
    Ok(record.at.index)
}
