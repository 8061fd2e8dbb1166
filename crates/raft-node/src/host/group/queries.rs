//! Runs queries beside the commands, for a state machine that has a concurrent reader.

use std::collections::VecDeque;

use raft_log::Time;

use super::Group;
use crate::Error;
use crate::host::job::{GroupJob, JobKind};
use crate::host::{Response, Shared};
use crate::replica::{Read, Reader};

#[derive(Default)]
pub(super) struct Queries {
    /// `None` while the state is being replaced, or if the state machine has no such reader.
    pub(super) reader: Option<Reader>,
    /// The reads whose index has been applied.
    queued: VecDeque<Read>,
    pub(super) running: usize,
    /// When a query last started or ended.
    active_at: Time,
}

impl Queries {
    /// When the running queries will have made no progress for the request timeout.
    pub(super) fn stuck_at(&self, shared: &Shared) -> Option<Time> {
        let at = self.active_at + shared.request_timeout;
        (self.running > 0 && at > shared.now).then_some(at)
    }
}

impl Group {
    /// Whether queries that do not return keep all others, or a snapshot, from running.
    pub(super) fn are_queries_stuck(&self, shared: &Shared) -> bool {
        let queries = &self.queries;
        queries.running > 0
            && (queries.running >= shared.config.workers || self.driver.must_restore())
            && queries.stuck_at(shared).is_none()
    }

    pub(super) fn queue_reads(&mut self, shared: &Shared, reads: Vec<Read>) {
        for read in reads {
            self.requests.begin_query(shared, read.0);
            self.queries.queued.push_back(read);
        }
    }

    pub(super) fn start_queries(&mut self, shared: &mut Shared) {
        if self.queries.reader.is_none() && self.queries.queued.is_empty() {
            return;
        }
        if self.driver.must_restore() || self.applier.failure.is_some() {
            self.queries.reader = None;
        }
        let Some(reader) = self.queries.reader.clone() else {
            let queued = self.queries.queued.drain(..);
            return queued.for_each(|(key, _)| self.requests.retry(key));
        };
        if self.applier.replica.is_none() || !self.is_recheck_due(shared) {
            let reads = self.driver.take_reads(self.applier.index);
            self.queue_reads(shared, reads);
        }
        // A query sees at least this entry. One who waits for a change must not skip a later one.
        let index = self.applier.state.applied.index;
        while self.queries.running < shared.config.workers
            && let Some((key, query)) = self.queries.queued.pop_front()
        {
            match query {
                None => self.answer_read(shared, key, Ok(Response::new(index, Vec::new().into()))),
                Some(query) if self.requests.is_querying(key) => {
                    (self.queries.running, self.queries.active_at) =
                        (self.queries.running + 1, shared.now);
                    let reader = reader.clone();
                    let context = self.applier.state.context();
                    let answer = move || {
                        let result = reader(&query, &context);
                        GroupJob::Answered(key, result.map(|it| Response::new(index, it.into())))
                    };
                    shared.spawn_for(JobKind::StateMachine, self.id, answer);
                }
                Some(_) => {}
            }
        }
    }

    pub(super) fn finish_query(
        &mut self,
        shared: &mut Shared,
        key: u64,
        result: Result<Response, Error>,
    ) {
        self.queries.running -= 1;
        (self.queries.active_at, shared.job_ended_at) = (shared.now, shared.now);
        self.answer_read(shared, key, result);
    }

    fn answer_read(&mut self, shared: &mut Shared, key: u64, result: Result<Response, Error>) {
        let is_trusted = self.is_state_trusted() && self.applier.failure.is_none();
        if !is_trusted && self.requests.depends_on_state(key) {
            return self.requests.retry(key);
        }
        self.complete(shared, key, result);
    }
}
