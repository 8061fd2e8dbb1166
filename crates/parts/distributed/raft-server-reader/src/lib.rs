#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod replay;

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use raft_log::wal::{Files, Recovery};
use raft_log::{Membership, NodeId, Payload, PersistentState, Position};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;

use replay::{Replay, malformed_error};

/// One step towards the state of the old server.
#[derive(Debug)]
pub enum Record<'a, C> {
    /// A row of `Values`, as a snapshot has it.
    Row {
        /// The row's key.
        key: &'a [u8],
        /// The row's value, or `None` if the row was removed since an earlier record.
        value: Option<&'a [u8]>,
    },
    /// What `StateMachine::save` has written. It comes at most once, before the first command.
    SavedState(&'a [u8]),
    /// A command that follows the snapshot.
    Command {
        /// The command.
        command: C,
        /// What `Values::cluster_version` has returned for it.
        version: u32,
    },
}

/// The data directory of a stopped server, a copy of one, or a backup.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    cluster: String,
    server: NodeId,
    log: PersistentState,
    /// Keeps a server from starting while its directory is being read.
    _lock: Option<File>,
}

impl Directory {
    /// Whether `raft-server` has written the directory `path`.
    pub fn exists(path: &Path) -> bool {
        path.join("identity").is_file() && path.join("log").is_dir()
    }

    /// Reads a directory's log.
    ///
    /// # Errors
    ///
    /// If a server uses the directory, or its log or its first entries cannot be read.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        Self::read(path).map_err(|error| with_path(path, &error))
    }

    fn read(path: &Path) -> io::Result<Self> {
        if !Self::exists(path) {
            return Err(io::Error::other("it is no directory of raft-server"));
        }
        let lock = File::open(path.join("state.redb")).ok();
        // Other errors come from file systems without locks.
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(io::Error::other("a server uses it: stop that first"));
        }
        let identity = fs::read_to_string(path.join("identity"))?;
        let (cluster, server) = parse_identity(&identity)
            .ok_or_else(|| io::Error::other("the file `identity` names no server"))?;
        let recovery = Recovery::read(&Files::new(&path.join("log"))).map_err(io::Error::other)?;
        let directory = Self {
            path: path.to_owned(),
            cluster: cluster.to_owned(),
            server,
            log: recovery.boot,
            _lock: lock,
        };
        let log = &directory.log;
        let starts_late = log.entries.first().is_some_and(|it| it.at.index > 1);
        let lacks_all =
            log.entries.is_empty() && (directory.is_backup() || directory.has_lost_entries());
        if log.snapshot.last().index == 0 && (starts_late || lacks_all) {
            return Err(io::Error::other(
                "its snapshot is damaged: use another server's directory or another backup",
            ));
        }
        Ok(directory)
    }

    /// Opens the directory that has all acknowledged writes, among those of one cluster.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open), or unless the paths are one backup, or the intact directories of a
    /// majority of the voters.
    pub fn open_latest(paths: &[impl AsRef<Path>]) -> io::Result<Self> {
        let mut all = paths
            .iter()
            .map(Self::open)
            .collect::<io::Result<Vec<_>>>()?;
        // Of a majority, the log with the highest last entry has every committed one (Raft paper,
        // section 5.4.1).
        all.sort_by_key(Self::last);
        let latest = all
            .pop()
            .ok_or_else(|| io::Error::other("no directory was named"))?;
        if all.is_empty() && latest.is_backup() {
            return Ok(latest);
        }
        let mut servers = BTreeSet::new();
        for directory in all.iter().chain([&latest]) {
            let problem = if directory.is_backup() || directory.cluster != latest.cluster {
                "it is a backup, or of another cluster: name one cluster's directories, or one backup"
            } else if directory.log.hard_state.floor > latest.last() {
                "it has lost entries that no other directory has: name the other servers' too"
            } else {
                // A wiped directory has forgotten what its server had acknowledged.
                servers.extend((directory.last().index > 0).then_some(directory.server));
                continue;
            };
            return Err(with_path(&directory.path, &io::Error::other(problem)));
        }
        if !latest.members().has_quorum(|id| servers.contains(&id)) {
            return Err(io::Error::other(format!(
                "the servers {servers:?} are no majority of the voters {:?}, so acknowledged \
                 writes may be missing: name more directories",
                latest.members().voters
            )));
        }
        Ok(latest)
    }

    /// The path with which the directory was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The name of the cluster.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The ID of the server that has written the directory.
    pub fn server(&self) -> NodeId {
        self.server
    }

    /// Whether this is a backup of a running cluster.
    pub fn is_backup(&self) -> bool {
        self.path.join("online-backup").is_file()
    }

    /// The last entry that a replay includes.
    pub fn last(&self) -> Position {
        let entry = self.log.entries.last().map(|entry| entry.at);
        entry.unwrap_or_default().max(self.log.snapshot.last())
    }

    /// Whether the disk has lost entries after [`last`](Self::last).
    fn has_lost_entries(&self) -> bool {
        self.log.hard_state.floor > self.last()
    }

    fn members(&self) -> &Membership {
        let latest = self
            .log
            .entries
            .iter()
            .rev()
            .find_map(|entry| match &entry.payload {
                Payload::Membership(members) => Some(members),
                _ => None,
            });
        latest.unwrap_or_else(|| self.log.snapshot.membership())
    }

    /// Passes the state of a `StateMachine` with the commands `C` to `visit`.
    ///
    /// # Errors
    ///
    /// If `visit` fails, a file is damaged, or a command is no `C`.
    pub fn replay<C: DeserializeOwned>(
        &self,
        mut visit: impl FnMut(Record<'_, C>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.replay_operations(|record: Record<'_, ByteBuf>| {
            visit(match record {
                Record::Row { key, value } => Record::Row { key, value },
                Record::SavedState(bytes) => Record::SavedState(bytes),
                Record::Command { command, version } => {
                    let command = decode_whole(&command)?;
                    Record::Command { command, version }
                }
            })
        })
    }

    /// Like [`replay`](Self::replay), for a `Program` with the operations `O`.
    ///
    /// # Errors
    ///
    /// As [`replay`](Self::replay).
    pub fn replay_operations<O: DeserializeOwned>(
        &self,
        mut visit: impl FnMut(Record<'_, O>) -> io::Result<()>,
    ) -> io::Result<()> {
        let replayed = Replay::new(&mut visit).run(&self.log, &self.path.join("snapshots"));
        replayed.map_err(|error| with_path(&self.path, &error))
    }
}

fn parse_identity(text: &str) -> Option<(&str, NodeId)> {
    let (cluster, rest) = text.strip_prefix("cluster ")?.split_once("\nserver ")?;
    Some((cluster, rest.lines().next()?.parse().ok()?))
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn decode_whole<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => Err(io::Error::other(format!(
            "a stored value is no `{}`: use the types that the old server had",
            std::any::type_name::<T>()
        ))),
    }
}

/// Reads the next value of a [`Record::SavedState`] that `save_value` has written.
///
/// # Errors
///
/// If no value follows, or it cannot become a `T` without loss.
pub fn restore_value<T: Serialize + DeserializeOwned>(input: &mut &[u8]) -> io::Result<T> {
    /// Set in the length if the value has a schema. Otherwise it is in postcard's format.
    const HAS_SCHEMA: u64 = 1 << 63;
    let mut header = [0; 8];
    input.read_exact(&mut header)?;
    let header = u64::from_le_bytes(header);
    let length = usize::try_from(header & !HAS_SCHEMA).map_err(|_| malformed_error())?;
    let bytes = input.split_off(..length).ok_or_else(malformed_error)?;
    if header & HAS_SCHEMA == 0 {
        return decode_whole(bytes);
    }
    let mut values = schema_codec::from_bytes(bytes).map_err(io::Error::other)?;
    values.pop().ok_or_else(malformed_error)
}
