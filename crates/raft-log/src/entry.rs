//! Log entries and the basic types that describe them.

use alloc::sync::Arc;

use crate::Membership;

/// The ID of a server. Any value is valid.
pub type NodeId = u64;
/// Raft's logical clock (Ongaro 2014, section 3.3); 0 before the first election.
pub type Term = u64;
/// A log index. The first entry has index 1.
pub type Index = u64;
/// A reading of the local monotonic clock, in the same unit as the timeouts in
/// [`Options`](crate::Options).
pub type Time = u64;

/// The index and term of an entry. Positions are ordered by term and then by index, which matches
/// the Raft paper's definition of "more up-to-date" (section 5.4.1).
///
/// ```
/// use raft_log::Position;
///
/// assert!(Position { term: 3, index: 4 } > Position { term: 2, index: 9 });
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Position {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The entry's log index.
    pub index: Index,
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry {
    /// The entry's index and term.
    pub at: Position,
    /// The entry's contents, such as a command.
    pub payload: Payload,
}

/// The contents of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Payload {
    /// The no-op that a new leader appends. Committing it also commits all earlier entries (section
    /// 8).
    Empty,
    /// A command for the state machine.
    Command(#[cfg_attr(feature = "serde", serde(with = "crate::serialize::bytes"))] Arc<[u8]>),
    /// A new cluster membership. It takes effect when the entry is appended, even before the entry
    /// is committed (section 6).
    Membership(
        #[cfg_attr(feature = "serde", serde(with = "crate::serialize::shared"))] Arc<Membership>,
    ),
    /// A placeholder for a command in the log of a witness, which stores no commands.
    Withheld,
}

impl Entry {
    /// Returns the size that the entry counts for in size limits, which is 24 bytes plus the length
    /// of its command.
    pub fn size(&self) -> u64 {
        let command = match &self.payload {
            Payload::Command(bytes) => bytes.len(),
            _ => 0,
        };
        24 + u64::try_from(command).unwrap_or(u64::MAX - 24)
    }

    /// Returns a copy of the entry without its command, for sending to a witness.
    pub(crate) fn without_command(&self) -> Self {
        let payload = match &self.payload {
            Payload::Command(_) => Payload::Withheld,
            other => other.clone(),
        };
        Self {
            at: self.at,
            payload,
        }
    }
}

/// The state that a server must never lose, besides its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// The latest term the server has seen.
    pub term: Term,
    /// The candidate that received this server's vote in the current term.
    pub voted_for: Option<NodeId>,
    /// The highest position that this server had acknowledged before its disk lost entries. The
    /// server votes as if its log still reached this position, and does not campaign until its log
    /// has caught up.
    pub floor: Position,
}
