//! The contents of a log entry.

use raft_log::{Entry, Payload};
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;

use super::sessions::CommandId;
use crate::identity::GroupIdentity;
use crate::release::Release;
use crate::{codec, frame};

/// The header of a log entry, which identifies its kind.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryKind {
    /// The entry contains commands. `unix_millis` is the leader's wall-clock time when it accepted
    /// them.
    Commands { unix_millis: u64 },
    /// All members support this release.
    Release(Release),
    /// Each replica takes a digest of its state at this entry.
    Digest,
    /// This entry deletes the group.
    Delete,
    /// From here on, checkpoints carry the identity and the elapsed time.
    Identity(GroupIdentity),
    /// Like `Commands`, with the group's elapsed time.
    TimedCommands {
        unix_millis: u64,
        elapsed_micros: u64,
    },
    /// Only the elapsed time has changed.
    Tick { elapsed_micros: u64 },
}

impl EntryKind {
    /// Whether `entry` is of this kind, which must have no commands.
    pub(crate) fn is_kind_of(&self, entry: &Entry) -> bool {
        matches!(&entry.payload, Payload::Command(bytes)
            if frame::decode(bytes).is_ok_and(|kind: Self| kind == *self))
    }
}

/// Encodes or decodes the commands of one entry, each as a delta to the previous command. The ID is
/// omitted if only its sequence number has advanced. The prefix that a command shares with the
/// previous one, which holds the schema, is omitted too.
#[derive(Default)]
pub(crate) struct Commands {
    next_id: Option<CommandId>,
    previous: Vec<u8>,
}

impl Commands {
    /// Starts the next entry.
    pub(crate) fn reset(&mut self) {
        self.next_id = None;
        self.previous.clear();
    }

    pub(crate) fn write(&mut self, id: CommandId, command: &[u8], entry: &mut Vec<u8>) {
        let common = self
            .previous
            .iter()
            .zip(command)
            .take_while(|(old, new)| old == new)
            .count();
        let rest = &command[common..];
        codec::append(
            &(
                Some(id).filter(|id| self.next_id != Some(*id)),
                common,
                Bytes::new(rest),
            ),
            entry,
        );
        self.set_previous_command(id, common, rest);
    }

    /// Decodes the next command, and advances `entry` past it. Returns `None` if the entry is
    /// malformed.
    pub(super) fn read(&mut self, entry: &mut &[u8]) -> Option<(CommandId, &[u8])> {
        let ((id, common, rest), after): ((Option<CommandId>, usize, &[u8]), _) =
            postcard::take_from_bytes(entry).ok()?;
        let id = id
            .or(self.next_id)
            .filter(|_| common <= self.previous.len())?;
        self.set_previous_command(id, common, rest);
        *entry = after;
        Some((id, &self.previous))
    }

    fn set_previous_command(&mut self, id: CommandId, common: usize, rest: &[u8]) {
        self.next_id = Some(CommandId {
            sequence: id.sequence.wrapping_add(1),
            ..id
        });
        self.previous.truncate(common);
        self.previous.extend_from_slice(rest);
    }
}
