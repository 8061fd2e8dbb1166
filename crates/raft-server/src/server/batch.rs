//! One unit of the application's work: committed entries, then the reads that waited for them.

use raft_log::{Entry, Index, Payload, Position};

use super::clients::{PendingRead, ReplyHandle};
use crate::digests::Digest;
use crate::program::Program;
use crate::protocol::Reply;
use crate::store::{Store, StoreError};

/// The first entry in each such period of log time gets a digest, so that busy servers have
/// digests of the same index.
const DIGEST_PERIOD_MS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Batch {
    pub(super) entries: Vec<Entry>,
    pub(super) reads: Vec<PendingRead>,
    pub(super) wants_digest: bool,
}

#[derive(Debug, Default)]
pub(super) struct BatchResults {
    pub(super) applied: Vec<Entry>,
    /// The first entry that this release cannot apply.
    pub(super) unsupported: Option<Index>,
    /// If the registry has changed: whether it had a cluster ID before.
    pub(super) registry_change: Option<bool>,
    pub(super) replies: Vec<(Position, Reply)>,
    pub(super) answers: Vec<(ReplyHandle, Reply)>,
    pub(super) digest: Option<Digest>,
}

impl Batch {
    pub(super) fn run<P: Program>(
        mut self,
        store: &mut Store<P>,
    ) -> Result<BatchResults, StoreError> {
        let mut results = BatchResults::default();
        if let Some(at) = self
            .entries
            .iter()
            .position(|entry| !Store::<P>::supports(entry))
        {
            results.unsupported = Some(self.entries[at].at.index);
            self.entries.truncate(at);
        }
        let had_cluster = store.cluster_identity().cluster.is_some();
        let registry_version = store.registry_version();
        let on_reply = &mut |at, reply| results.replies.push((at, reply));
        let (before, after) = self.entries.split_at(self.digest_point(store.clock()));
        if !before.is_empty() {
            store.apply(before, on_reply)?;
            results.digest = Some(store.digest());
        }
        if !after.is_empty() {
            store.apply(after, on_reply)?;
        }
        if self.wants_digest && self.entries.is_empty() {
            results.digest = Some(store.digest());
        }
        for read in self.reads {
            let answer = match results.unsupported {
                None => store.read(&read.key)?,
                Some(_) => Reply::NotLeader { leader: None },
            };
            results.answers.push((read.reply_to, answer));
        }
        results.registry_change =
            (registry_version != store.registry_version()).then_some(had_cluster);
        results.applied = self.entries;
        Ok(results)
    }

    /// The number of entries up to the last one that starts a period, or 0.
    fn digest_point(&self, mut clock: u64) -> usize {
        let mut point = 0;
        for (count, entry) in (1..).zip(&self.entries) {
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
