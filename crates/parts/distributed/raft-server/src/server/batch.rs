//! Runs one unit of the driver's work on the store.

use std::path::Path;
use std::sync::atomic::AtomicBool;

use anyhow::Result;
use raft_log::{Entries, Index, Payload, Position};
use raft_node::internal::{Digest, Work};

use super::clients::{PendingRead, Query, ReplyHandle};
use crate::program::Program;
use crate::protocol::Reply;
use crate::store::{StateView, Store};

/// The digest interval in log time. The first entry of each period gets a digest, so that busy
/// servers have digests of the same index.
const DIGEST_PERIOD_MS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Batch {
    pub(super) work: Work<Vec<ReplyHandle>, PendingRead>,
    pub(super) wants_digest: bool,
}

#[derive(Debug, Default)]
pub(super) struct BatchResults {
    pub(super) applied: Entries,
    /// The first entry that this release cannot apply.
    pub(super) unsupported: Option<Index>,
    /// Set if the member registry has changed. The value is whether the registry had a cluster ID
    /// before the change.
    pub(super) registry_change: Option<bool>,
    /// The number of applied commands.
    pub(super) commands: usize,
    /// The reply to each request, or `None` if the command was not applied, so that its client must
    /// try another server.
    pub(super) replies: Vec<(ReplyHandle, Option<Reply>)>,
    pub(super) answers: Vec<(ReplyHandle, Reply)>,
    pub(super) views: Vec<(ReplyHandle, StateView)>,
    pub(super) digest: Option<Digest>,
}

impl Batch {
    /// Whether running the batch commits the database. It does so if a backup has requested a view,
    /// which can only be taken of committed state.
    pub(super) fn commits_database(&self) -> bool {
        self.work.reads.iter().any(|read| read.query == Query::View)
    }

    pub(super) fn run<P: Program>(
        mut self,
        store: &mut Store<P>,
        snapshot_dir: &Path,
        cancelled: &AtomicBool,
    ) -> Result<BatchResults> {
        let mut results = BatchResults::default();
        if let Some(at) = self
            .work
            .entries
            .iter()
            .position(|entry| !Store::<P>::supports(entry))
        {
            results.unsupported = Some(self.work.entries[at].at.index);
            self.work.entries.truncate(at);
        }
        let had_cluster = store.cluster_identity().cluster.is_some();
        let registry_version = store.registry_version();
        if let Some(snapshot) = &self.work.snapshot {
            store.install(snapshot, snapshot_dir, cancelled)?;
        }
        let mut replies = Vec::new();
        let on_reply = &mut |at, reply| replies.push((at, reply));
        let (before, after) = self
            .work
            .entries
            .split_at(self.entries_before_digest(store.clock()));
        if !before.is_empty() {
            store.apply(before, on_reply)?;
            results.digest = Some(store.digest());
        }
        if !after.is_empty() {
            store.apply(after, on_reply)?;
        }
        if self.wants_digest && self.work.entries.is_empty() {
            results.digest = Some(store.digest());
        }
        if self.commits_database() {
            store.commit()?;
        }
        results.commands = replies.len();
        results.replies = match_replies(self.work.proposals, replies);
        for PendingRead { reply_to, query } in self.work.reads {
            match query {
                _ if results.unsupported.is_some() => results
                    .answers
                    .push((reply_to, Reply::NotLeader { leader: None })),
                Query::Key(key) => results.answers.push((reply_to, store.read(&key)?)),
                Query::View => results.views.push((reply_to, store.view()?)),
            }
        }
        results.registry_change = (self.work.snapshot.is_some()
            || registry_version != store.registry_version())
        .then_some(had_cluster);
        results.applied = self.work.entries;
        Ok(results)
    }

    /// Returns how many entries to apply before the digest is taken: all entries up to and
    /// including the last one that starts a new digest period. Returns 0 if no entry starts one.
    fn entries_before_digest(&self, mut clock: u64) -> usize {
        let mut point = 0;
        for (count, entry) in (1..).zip(&self.work.entries) {
            if let Payload::Command(bytes) = &entry.payload
                && let Ok(time) = postcard::from_bytes::<u64>(bytes)
                && time / DIGEST_PERIOD_MS > clock / DIGEST_PERIOD_MS
            {
                (point, clock) = (count, time);
            }
        }
        point
    }
}

/// Pairs the requests of each proposed entry with the results of its commands, in order.
fn match_replies(
    proposals: Vec<(Index, Vec<ReplyHandle>)>,
    replies: Vec<(Position, Reply)>,
) -> Vec<(ReplyHandle, Option<Reply>)> {
    let (mut replies, mut matched) = (replies.into_iter().peekable(), Vec::new());
    for (index, waiters) in proposals {
        while replies.next_if(|(at, _)| at.index < index).is_some() {}
        matched.extend(waiters.into_iter().map(|reply_to| {
            let reply = replies.next_if(|(at, _)| at.index == index);
            (reply_to, reply.map(|(_, reply)| reply))
        }));
    }
    matched
}
