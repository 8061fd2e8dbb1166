//! Releases the replies that the sessions keep for retries.
//!
//! A release is an entry of the log, so all replicas forget the same replies.

use super::{Group, Origin};
use crate::host::Shared;
use crate::host::request::Operation;
use crate::replica::CommandId;

/// The size from which delivered replies are worth an entry that releases them.
const RELEASE_BYTES_MIN: usize = 16 << 10;

#[derive(Default)]
pub(super) struct Replies {
    /// The size of the replies in the replica's sessions.
    bytes: u64,
    /// The size of the replies that this node has delivered since it last had no command open.
    pub(super) delivered_bytes: usize,
    pub(super) open_releases: usize,
}

impl Group {
    pub(in crate::host) fn record_reply_bytes(&mut self, shared: &mut Shared, bytes: u64) {
        shared.reply_bytes = shared.reply_bytes - self.replies.bytes + bytes;
        self.replies.bytes = bytes;
    }

    /// Whether the node has too many replies, and this leader has at least its share of them.
    pub(super) fn must_shed_replies(&self, shared: &Shared) -> bool {
        shared.reply_bytes > shared.config.reply_bytes
            && self.replies.bytes >= shared.reply_bytes / shared.group_count
            && self.replies.open_releases == 0
            && self.driver.is_leader()
    }

    pub(super) fn submit_release(&mut self, shared: &mut Shared, id: CommandId) {
        self.replies.open_releases += 1;
        self.submit(shared, Origin::Release, Operation::release(id));
    }

    /// Releases large replies to this node's own commands, because no further command may follow.
    pub(super) fn release_own_replies(&mut self, shared: &mut Shared) {
        if self.replies.delivered_bytes == 0 {
            return;
        }
        let mut pending = self.requests.pending.values();
        if pending.any(|it| matches!(it.operation, Operation::Propose(_))) {
            return;
        }
        if std::mem::take(&mut self.replies.delivered_bytes) >= RELEASE_BYTES_MIN {
            self.submit_release(shared, self.requests.release_of_all());
        }
    }
}
