//! Why a request or a node has failed.

use std::io;

use raft_log::wal::{StorageError, WalError};
use serde::{Deserialize, Serialize};

use crate::{GroupId, NodeId};

/// Why a request has failed. A failed command has not been applied, unless the error is
/// [`Unknown`](Self::Unknown), [`Failed`](Self::Failed) or
/// [`AlreadyApplied`](Self::AlreadyApplied).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request has timed out without effect, for example for lack of a leader. Try again.
    #[error("{0}")]
    Unavailable(String),
    /// The request may have taken effect, or may still do so, at most once. Only a command from
    /// `propose_once` can be repeated safely.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// The request is invalid, or the members' version does not support it yet.
    #[error("{0}")]
    Refused(String),
    /// The request was executed, but has no result: the state machine has [rejected](reject) the
    /// command, a query or a backup has failed, a reply cannot be encoded or decoded, or a later
    /// change of membership has ended this one.
    #[error("{0}")]
    Failed(String),
    /// The node has no replica of this group.
    #[error("this node has no replica of group {0}: create the group, or ask one of its members")]
    NoGroup(GroupId),
    /// An earlier `propose_once` with this ID was applied, and its reply is no longer kept.
    #[error("{0}")]
    AlreadyApplied(String),
}

impl Error {
    /// Whether another attempt with the same command ID may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_) | Self::Unknown(_) | Self::NoGroup(_)
        )
    }

    /// Whether it is certain that the failed attempt had no effect.
    pub(crate) fn is_definite(&self) -> bool {
        !matches!(
            self,
            Self::Unknown(_) | Self::Failed(_) | Self::AlreadyApplied(_)
        )
    }

    /// Converts a definite error to `Unknown`. Use this if an earlier attempt of the request may
    /// have had an effect.
    pub(crate) fn into_unknown(self) -> Self {
        match self.is_definite() {
            true => Self::Unknown(self.to_string()),
            false => self,
        }
    }
}

/// Returns an error with which `apply` ends one command, while the replica keeps serving. The
/// caller gets [`Error::Failed`] with the first 4 KiB of `cause`.
///
/// Every replica must reject the same commands, so never use this for a failure of the storage. The
/// node undoes nothing that the command has changed.
pub fn reject(cause: impl Into<String>) -> io::Error {
    let mut cause = cause.into();
    let end = (0..=REJECTION_BYTES_MAX).rfind(|end| cause.is_char_boundary(*end));
    cause.truncate(end.unwrap_or(0));
    io::Error::new(io::ErrorKind::InvalidInput, Rejection(cause))
}

/// The cause is kept for retries and sent in one frame, but may quote a long command.
const REJECTION_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Rejection(pub(crate) String);

const REPLACE: &str =
    "start a node with a new ID and an empty data directory, and use `move_member`";

/// Why a node cannot start or continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The settings contradict each other or the data directory.
    #[error("{0}")]
    Config(String),
    /// Both copies of a stored vote or of a log's length are corrupt or missing, so the log cannot
    /// be repaired from peers.
    #[error(
        "the log is damaged beyond repair, and votes may be lost: {REPLACE}; without other nodes, \
         restore a backup"
    )]
    LogDamaged,
    /// The given peer has seen a different or newer data directory for this node, so the local
    /// directory was wiped, cloned or restored.
    #[error(
        "node {0} knows another or a newer data directory of this node, so this one was wiped, \
         cloned or restored from a copy: {REPLACE}"
    )]
    Superseded(NodeId),
    /// The storage engine of this group has a state that the node's log does not account for. The
    /// node has not changed the engine.
    #[error(
        "the storage engine of group {0} was not written with this log, so a volume is missing or \
         swapped: mount the log and the engine that belong together, or move the engine's files \
         away if the other members or a backup have the state"
    )]
    ForeignEngine(GroupId),
    /// The leader of this group lacks a command that this node has applied, because a quorum has
    /// forgotten it. The node has kept its log and its engine.
    #[error(
        "the leader of group {0} lacks commands that this node has applied, so another member was \
         started with an old copy of its volume: save this node's state with `backup::recover`, \
         and then restore that backup as a new cluster, or replace this node"
    )]
    Contradicted(GroupId),
    /// The log was written in the format of a later release.
    #[error("the log is not in format RAFTMUX 1 or 2: upgrade this program")]
    Format,
    /// The log's disk has failed. All acknowledged writes are durable.
    #[error("cannot use the log: {0}")]
    Log(WalError),
    /// A directory, an address or a thread cannot be used.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<WalError> for NodeError {
    fn from(error: WalError) -> Self {
        match error {
            WalError::Empty | WalError::Unreadable => Self::LogDamaged,
            error => Self::Log(error),
        }
    }
}

impl From<StorageError> for NodeError {
    fn from(error: StorageError) -> Self {
        Self::Log(error.into())
    }
}

/// Prefixes an error with the file or address that it concerns.
pub(crate) fn prefix_error_with(
    subject: impl std::fmt::Display,
) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{subject}: {error}"))
}
