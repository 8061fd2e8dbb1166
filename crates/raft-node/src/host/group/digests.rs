//! Decides when the replicas compare their states, and hashes a frozen state beside the commands.

use std::{io, mem};

use raft_log::{Index, Time};

use super::{Group, Origin};
use crate::config::capped_micros;
use crate::driver::Digest;
use crate::host::Shared;
use crate::host::job::{GroupJob, JobKind};
use crate::host::request::Operation;
use crate::replica::{DigestJob, Results};

/// The minimum interval between digests, as a multiple of the time that one digest takes.
const INTERVAL_PER_DIGEST: Time = 20;

#[derive(Default)]
pub(super) struct Digests {
    /// Whether a membership change waits for a new digest.
    pub(super) is_wanted: bool,
    /// When the state was last hashed for comparison with other replicas. `checked_at` is when it
    /// was last hashed for any purpose.
    compared_at: Option<Time>,
    checked_at: Time,
    /// The durations of the last two digests. Two are kept, because the batch of one may have
    /// included a slow command.
    times: [Time; 2],
    /// When the running job began, if there is one.
    running_since: Option<Time>,
    /// The job that follows the running one. It keeps a view of the state open.
    pub(super) next_job: Option<DigestJob>,
}

impl Digests {
    /// The shortest interval with which digests stay within their share of the time.
    fn shortest_interval(&self) -> Time {
        self.times[0].min(self.times[1]) * INTERVAL_PER_DIGEST
    }

    fn interval(&self, shared: &Shared) -> Time {
        capped_micros(shared.config.digest_interval).max(self.shortest_interval())
    }

    /// Whether a further digest is quick, or else within the share.
    pub(super) fn is_affordable(&self, shared: &Shared) -> bool {
        let since_last = shared.now - self.compared_at.unwrap_or(0);
        self.shortest_interval() <= since_last.max(shared.election_timeout)
    }

    fn record_time(&mut self, now: Time, started_at: Time) {
        self.times = [self.times[1], now - started_at];
        self.checked_at = now;
    }
}

impl Group {
    pub(in crate::host) fn is_hashing(&self) -> bool {
        self.digests.running_since.is_some()
    }

    /// A number that grows while a job hashes the state. Such a job shows no steps of its own.
    pub(super) fn hashing_steps(&self, shared: &Shared) -> u64 {
        let since = self.digests.running_since;
        since.map_or(0, |at| 1 + (shared.now - at) / shared.election_timeout)
    }

    /// Whether an idle state must be hashed again before it is read. A database may be far too
    /// large for a query to wait for that.
    pub(super) fn is_recheck_due(&self, shared: &Shared) -> bool {
        let due_at = self.digests.checked_at + self.digests.interval(shared);
        !self.applier.is_database && shared.now >= due_at
    }

    /// Records the digests of a batch that began at `started_at`.
    pub(super) fn record_digests(
        &mut self,
        shared: &mut Shared,
        results: &mut Results,
        started_at: Time,
    ) {
        if results.has_checked {
            self.digests.record_time(shared.now, started_at);
        }
        if let Some(verified) = self.meta.verified
            && results.is_verified
            && !self.meta.has_diverged
        {
            self.driver.resume_verified(verified);
            self.digests.compared_at = Some(shared.now);
        }
        for digest in results.digests.drain(..) {
            self.record_digest(shared, digest);
        }
        if let Some(job) = results.digest_job.take() {
            self.digests.next_job = Some(job);
            self.start_digest_job(shared);
        }
    }

    fn record_digest(&mut self, shared: &Shared, digest: Digest) {
        self.digests.compared_at = Some(shared.now);
        self.driver.record_digest(digest);
        self.reports.changes += 1;
    }

    fn start_digest_job(&mut self, shared: &mut Shared) {
        if !self.is_hashing()
            && let Some(job) = self.digests.next_job.take()
            && !shared.is_stopping
        {
            self.digests.running_since = Some(shared.now);
            shared.spawn_for(JobKind::Digest, self.id, || GroupJob::Hashed(job()));
        }
    }

    pub(super) fn finish_digest_job(
        &mut self,
        shared: &mut Shared,
        result: io::Result<(Digest, Option<u64>)>,
    ) {
        let started_at = self.digests.running_since.take().unwrap_or(shared.now);
        if self.meta.removal.is_some() {
            return;
        }
        self.digests.record_time(shared.now, started_at);
        self.digests.compared_at = Some(shared.now);
        match result {
            Ok((digest, state_bytes)) => {
                self.record_digest(shared, digest);
                self.record_state_size(state_bytes, false);
            }
            Err(error) => {
                let warning = format!("group {}: cannot hash the state: {error}", self.id);
                shared.peers.warn(warning);
            }
        }
        self.start_digest_job(shared);
    }

    /// The index of the last entry whose digest, if it asks for one, has been computed.
    pub(super) fn hashed_index(&self) -> Index {
        match self.is_hashing() {
            true => self.driver.latest_digest().map_or(0, |it| it.index),
            false => self.applier.state.applied.index,
        }
    }

    pub(super) fn propose_wanted_digest(&mut self, shared: &mut Shared) {
        if mem::take(&mut self.digests.is_wanted)
            && !self.requests.has_internal
            && !self.is_hashing()
            && self.is_ready_leader()
        {
            self.submit(shared, Origin::Internal, Operation::Digest);
        }
    }

    /// Proposes a digest if one is due. Otherwise returns when one will be.
    pub(super) fn propose_digest(&mut self, shared: &mut Shared) -> Option<Time> {
        if self.is_hashing() {
            return None;
        }
        let digests = &self.digests;
        let interval = digests.interval(shared);
        let interval = match self.driver.latest_digest() {
            _ if self.driver.needs_digest() => interval
                .min(2 * shared.election_timeout)
                .max(digests.shortest_interval()),
            Some(digest) if digest.index > self.applier.state.last_command => return None,
            _ => interval,
        };
        let due_at = digests.compared_at.map_or(0, |at| at + interval);
        if shared.now < due_at {
            return Some(due_at);
        }
        self.submit(shared, Origin::Internal, Operation::Digest);
        None
    }
}
