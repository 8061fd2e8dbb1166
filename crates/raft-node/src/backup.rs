//! Self-contained copies of a group's state (`RAFTBAK` 1).
//!
//! A backup is a magic number and checksummed frames: the snapshot's position and size, then
//! its numbered blocks. `Group::backup` and `Node::restore_group` are the usual entry points.

use std::fmt;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;

use durable_files::NewFile;
use raft_log::Position;
use raft_log::snapshot_files::SnapshotFile;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;
use twox_hash::XxHash3_64;

use crate::activity::Activity;
use crate::disk::{Disk, Storage};
use crate::error::prefix_error_with;
use crate::replica::{
    CLOCK_TERMS_FROM, Execute, Failure, Replica, Save, SnapshotStore, Task, manifest_snapshot_file,
    write_first_snapshot,
};
use crate::{GroupId, NodeError, StateMachine, frame, shared_log};

const MAGIC: [u8; 8] = *b"RAFTBAK\x01";
/// The number of log indexes between the end of a backup and the start of the restored group's log.
pub(crate) const INDEX_GAP: u64 = 1 << 44;

/// A handle that keeps a snapshot's file from being deleted until the handle is dropped.
pub struct PinnedSnapshot {
    pub(crate) store: SnapshotStore,
    pub(crate) file: SnapshotFile,
    pub(crate) _pin: Arc<()>,
}

impl PinnedSnapshot {
    /// Writes a backup.
    ///
    /// # Errors
    ///
    /// If the snapshot is corrupt, or `output` fails.
    pub fn write_backup(&self, output: &mut dyn Write) -> io::Result<()> {
        for number in 0..=self.file.blocks() {
            output.write_all(&self.backup_part(number)?)?;
        }
        output.flush()
    }

    /// Returns the head of a backup, or one of its blocks. It is empty after the last one.
    pub(crate) fn backup_part(&self, number: u64) -> io::Result<Vec<u8>> {
        let mut part = Vec::new();
        match number.checked_sub(1) {
            None => write_head(self.file.last(), self.file.blocks(), &mut part)?,
            Some(block) if block < self.file.blocks() => {
                let bytes = self.file.read_block(&self.store.files(), block);
                let bytes = ByteBuf::from(bytes.map_err(io::Error::other)?);
                write_frame(&(block, bytes), &mut part)?;
            }
            Some(_) => {}
        }
        Ok(part)
    }

    /// Replaces the file `path` by a backup, atomically and durably.
    pub(crate) fn write_backup_file(&self, path: &Path) -> io::Result<()> {
        let write = || {
            let new = NewFile::create(path)?;
            self.write_backup(&mut new.file())?;
            new.keep().map(drop)
        };
        write().map_err(prefix_error_with(path.display()))
    }
}

/// Writes a backup of a state that no group has had, such as data from another system.
/// `Node::restore_group` starts a group from it.
///
/// # Errors
///
/// If the state cannot be saved, or the directory of `path` cannot hold it twice.
pub fn create<M: StateMachine>(machine: &M, path: &Path) -> io::Result<()> {
    const BLOCK_BYTES: u64 = 256 << 10;
    let create = || {
        // The head of a backup has its length, so the state goes into a temporary file first.
        let last = Position { term: 1, index: 1 };
        let state = NewFile::create(path)?;
        let mut output = BufWriter::new(state.file());
        write_first_snapshot(machine, last, &mut output)?;
        let mut state = output.into_inner()?;
        let blocks = state.stream_position()?.div_ceil(BLOCK_BYTES);
        state.rewind()?;
        let backup = NewFile::create(path)?;
        write_head(last, blocks, &mut backup.file())?;
        for block in 0..blocks {
            let mut bytes = Vec::new();
            state.take(BLOCK_BYTES).read_to_end(&mut bytes)?;
            write_frame(&(block, ByteBuf::from(bytes)), &mut backup.file())?;
        }
        backup.keep().map(drop)
    };
    create().map_err(prefix_error_with(path.display()))
}

/// A backup that was copied to a node's disk, for [`Host::create_group`](crate::host::Host).
#[derive(Debug)]
pub struct Imported {
    pub(crate) last: Position,
    pub(crate) data: Arc<[u8]>,
    pub(crate) checksum: u64,
}

impl Imported {
    /// Removes the copy from `store`.
    pub(crate) fn discard(&self, store: &SnapshotStore) {
        if let Some(file) = manifest_snapshot_file(&self.data) {
            let _already_removed = store.files().remove(&file.name());
        }
    }
}

/// Copies a backup to the snapshots of `group`, under the random `file_id`.
///
/// # Errors
///
/// If the input is no intact backup, or less than `reserve_bytes` would remain free.
pub fn import(
    disk: Arc<dyn Disk>,
    group: GroupId,
    file_id: u64,
    reserve_bytes: u64,
    input: &mut dyn Read,
) -> io::Result<Imported> {
    let mut magic = Vec::new();
    input.take(MAGIC.len() as u64).read_to_end(&mut magic)?;
    if magic != MAGIC {
        return Err(io::Error::other("not a backup in format RAFTBAK 1"));
    }
    let (Position { term, index }, blocks): (Position, u64) = read_frame(input)?;
    if term.max(index) >= 1 << 61 {
        return Err(corrupt_backup_error());
    }
    // The original group may have advanced past the backup. Skip ahead, so that new fencing tokens
    // exceed all that it has issued. The host skips further, according to its clock.
    let (last, mut checksum) = (
        Position {
            term: term + if term < CLOCK_TERMS_FROM { 1 << 24 } else { 0 },
            index: index + INDEX_GAP,
        },
        0,
    );
    let data = SnapshotStore {
        disk,
        group,
        reserve_bytes,
    }
    .write(file_id, last, &Activity::default(), |output| {
        for expected in 0..blocks {
            let (block, bytes): (u64, ByteBuf) = read_frame(input)?;
            if block != expected {
                return Err(corrupt_backup_error());
            }
            checksum = XxHash3_64::oneshot_with_seed(checksum, &bytes);
            output.write_all(&bytes)?;
        }
        (input.read(&mut [0])? == 0)
            .then_some(())
            .ok_or_else(corrupt_backup_error)
    })?;
    Ok(Imported {
        last,
        data,
        checksum,
    })
}

/// Writes a backup from the disk of a stopped node, after a group has lost its quorum for good.
///
/// This applies the replica's whole log, committed or not, and returns the term and index of its
/// last entry. If several nodes survive, use the backup with the highest term and index, because
/// the others may lack acknowledged writes. `open` must return the replica's state machine. No node
/// starts with this disk afterwards, but you can recover its other groups.
///
/// # Errors
///
/// If the node has no such replica, or its state cannot be rebuilt.
pub fn recover<M: StateMachine>(
    disk: impl Disk,
    group: GroupId,
    open: impl Fn(GroupId) -> io::Result<M> + Send + Sync + 'static,
    path: &Path,
) -> Result<(u64, u64), NodeError> {
    let log = shared_log::read(&disk)?
        .groups
        .remove(&group)
        .filter(|log| log.last().index > 0);
    let log =
        log.ok_or_else(|| NodeError::Config(format!("this node has no data of group {group}")))?;
    if log.last() < log.boot.hard_state.floor || log.meta.has_diverged {
        return Err(io::Error::other(
            "this replica has diverged or lost entries: use another one, or a backup",
        )
        .into());
    }
    // A wrong path or a wrong engine must leave the directory usable, so both are tried first.
    NewFile::create(path).map_err(prefix_error_with(path.display()))?;
    if path.is_dir() {
        let error = io::Error::from(io::ErrorKind::IsADirectory);
        return Err(prefix_error_with(path.display())(error).into());
    }
    let (store, last) = (
        SnapshotStore {
            disk: Arc::new(disk),
            group,
            reserve_bytes: 0,
        },
        log.last(),
    );
    let mut replica = Replica::new(
        Arc::new(open),
        store.clone(),
        &log.meta,
        Activity::default(),
    );
    let mut execute = |task| {
        let mut results = replica.execute(task);
        match results.failure.take() {
            Some(Failure::Foreign) => Err(NodeError::ForeignEngine(group)),
            Some(failure) => Err(io::Error::other(failure).into()),
            None => Ok(results),
        }
    };
    execute(Task {
        snapshot: Some(log.boot.snapshot),
        ..Task::default()
    })?;
    // The engine is about to apply commands that its group may never commit.
    shared_log::retire(&*store.disk)?;
    let results = execute(Task {
        entries: log.boot.entries.into(),
        save: Some(Save {
            index: last.index,
            file_id: log.meta.replica_id,
            needs_file: true,
            is_backup: true,
            may_reload: true,
            reserve_bytes: 0,
            activity: Activity::default(),
        }),
        ..Task::default()
    })?;
    let saved = results
        .save
        .filter(|_| !results.state.is_deleted)
        .map(|save| save())
        .transpose()?;
    let file = saved.and_then(|(_, data)| manifest_snapshot_file(&data));
    let file = file.ok_or_else(|| io::Error::other("the group was deleted"))?;
    let mut files = store.files();
    let written = PinnedSnapshot {
        store,
        file,
        _pin: Arc::default(),
    }
    .write_backup_file(path);
    files.remove(&file.name())?;
    written?;
    Ok((last.term, last.index))
}

fn write_head(last: Position, blocks: u64, output: &mut dyn Write) -> io::Result<()> {
    output.write_all(&MAGIC)?;
    write_frame(&(last, blocks), output)
}

fn write_frame(value: &impl Serialize, output: &mut dyn Write) -> io::Result<()> {
    let mut bytes = Vec::new();
    frame::push(value, &mut bytes).map_err(io::Error::other)?;
    output.write_all(&bytes)
}

fn read_frame<T: DeserializeOwned>(input: &mut dyn Read) -> io::Result<T> {
    let mut bytes = Vec::new();
    input
        .take(frame::HEADER_BYTES as u64)
        .read_to_end(&mut bytes)?;
    let length = u32::from_le_bytes(*bytes.first_chunk().ok_or_else(corrupt_backup_error)?);
    input
        .take(u64::from(length).min(frame::PAYLOAD_MAX as u64))
        .read_to_end(&mut bytes)?;
    let (payload, _) = frame::first(&bytes)
        .ok()
        .flatten()
        .ok_or_else(corrupt_backup_error)?;
    frame::decode(payload).map_err(|_| corrupt_backup_error())
}

fn corrupt_backup_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the backup is corrupt or incomplete: use another one",
    )
}

impl fmt::Debug for PinnedSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}
