//! Reply handles for client requests, and the batching of commands into the next log entry.

use std::mem;
use std::sync::Arc;

use super::membership::PendingChange;

/// Size at which a batch is proposed. Its last command may exceed the limit.
const BATCH_BYTES: usize = 1 << 20;

/// Identifies the connection and request to which a reply belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplyHandle {
    pub(super) slot: usize,
    pub(super) generation: u64,
    pub(super) request_id: u64,
}

impl ReplyHandle {
    /// Matches no connection; used for commands that the server proposes itself.
    pub(super) const NONE: Self = Self {
        slot: usize::MAX,
        generation: u64::MAX,
        request_id: 0,
    };
}

/// A read that has not been served yet.
#[derive(Clone, Debug)]
pub(super) struct PendingRead {
    pub(super) reply_to: ReplyHandle,
    pub(super) query: Query,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Query {
    /// A key, or the encoded query of a state machine.
    Key(Vec<u8>),
    /// The whole state, for a backup.
    View,
}

#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The encoded commands of the next entry. `waiters` has one handle for each, in order.
    batch: Vec<u8>,
    waiters: Vec<ReplyHandle>,
    /// Membership changes that clients are retrying.
    pub(super) changes: Vec<PendingChange>,
}

impl Clients {
    /// Adds an encoded command to the batch, which starts with a timestamp. Returns whether the
    /// batch is full.
    pub(super) fn add(
        &mut self,
        reply_to: ReplyHandle,
        command: &[u8],
        millis: impl FnOnce() -> u64,
    ) -> bool {
        if self.batch.is_empty() {
            postcard::to_extend(&millis(), &mut self.batch).expect("a Vec takes any number");
        }
        self.batch.extend_from_slice(command);
        self.waiters.push(reply_to);
        self.batch.len() >= BATCH_BYTES
    }

    pub(super) fn batch_bytes(&self) -> usize {
        self.batch.len()
    }

    /// Takes the next entry and its requests.
    pub(super) fn take_batch(&mut self) -> Option<(Arc<[u8]>, Vec<ReplyHandle>)> {
        if self.waiters.is_empty() {
            return None;
        }
        let command = self.batch.as_slice().into();
        self.batch.clear();
        Some((command, mem::take(&mut self.waiters)))
    }
}
