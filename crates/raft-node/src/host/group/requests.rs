//! Drives each request to completion, locally or at the leader, across elections and lost messages.

use std::collections::BTreeMap;
use std::mem;

use raft_log::{Index, ReadMode, Term, Time};

use super::Group;
use super::health::{STUCK, TIED};
use crate::host::message::{ForwardId, GroupMessage};
use crate::host::request::{Operation, Proposal};
use crate::host::{Output, Response, Shared};
use crate::release::Release;
use crate::replica::CommandId;
use crate::{Error, NodeId};

/// Maximum number of open requests of a group.
const REQUESTS_MAX: usize = 1 << 16;
/// The maximum number of attempts for a request that moves the leadership.
const LEADERS_MAX: u32 = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::host) enum Origin {
    Local {
        token: u64,
        is_remote: bool,
    },
    Peer(NodeId, ForwardId),
    /// A request that the group has made itself. There is at most one at a time.
    Internal,
    /// A release of cached replies, which the group has made itself.
    Release,
}

#[derive(PartialEq, Eq)]
enum State {
    Queued,
    /// The request is blocked. Holds the reason, for the error message if it times out.
    Waiting(String),
    /// The driver or a job is processing the request.
    Running,
    /// The query is queued for the concurrent reader, or running there.
    Querying,
    /// The request waits for the next batch, and succeeds at its deadline too.
    Watching,
    /// The request was forwarded to the given node, which will answer unless the link to that node
    /// is reset.
    Forwarded(NodeId),
}

impl State {
    fn is_running(&self) -> bool {
        matches!(self, Self::Running | Self::Querying)
    }
}

pub(super) struct Pending {
    origin: Origin,
    pub(super) operation: Operation,
    state: State,
    pub(super) deadline: Time,
    /// The number of attempts that may have had an effect.
    pub(super) attempts: u32,
    has_failed_locally: bool,
    /// The final deadline of a request that was running when the replica got stuck.
    stuck_until: Option<Time>,
    /// The time at which the request arrived. `index` is the applied index at that time.
    pub(super) arrived_at: Time,
    pub(super) index: Index,
    /// The progress that the last attempt has seen in the work that it waits for.
    progress: u64,
    /// For a membership change, the index from which digests count. For a snapshot, the number of
    /// backup snapshots that had begun before the request.
    pub(super) evidence_index: Option<u64>,
}

impl Pending {
    /// Whether this query may be what has stopped the replica. It is tried on one other replica at
    /// most, so that it cannot stop them all.
    fn is_suspect_query(&self) -> bool {
        self.stuck_until.is_some() && self.operation.is_query()
    }

    /// Sets the deadline if `progress` has changed since the last attempt.
    pub(super) fn record_progress(&mut self, progress: u64, deadline: Time) {
        if mem::replace(&mut self.progress, progress) != progress {
            self.deadline = deadline;
        }
    }
}

/// A pool that reuses the allocations of finished requests. Requests come in batches that overflow
/// the allocator's per-thread cache.
#[derive(Default)]
#[expect(clippy::vec_box, reason = "the boxes are what is reused")]
pub(in crate::host) struct RequestPool(Vec<Box<Pending>>);

impl RequestPool {
    const SIZE: usize = 4_096;

    fn allocate(&mut self, request: Pending) -> Box<Pending> {
        let Some(mut spare) = self.0.pop() else {
            return Box::new(request);
        };
        *spare = request;
        spare
    }

    fn free(&mut self, mut request: Box<Pending>) {
        if self.0.len() < Self::SIZE {
            // Overwrite the operation to free its command, which may be large.
            request.operation = Operation::ReadIndex;
            self.0.push(request);
        }
    }
}

/// The result of an attempt.
pub(super) enum Attempt {
    Running,
    /// The request succeeds once a quorum confirms this leader.
    Confirm,
    Forward,
    Watch,
    Wait(String),
    Done(Result<Response, Error>),
}

/// The state that blocked requests depend on. They are retried when any of it changes.
#[derive(Default, PartialEq, Eq)]
struct Conditions {
    leader: (Term, Option<NodeId>),
    agreed: Option<Release>,
    snapshot: Index,
    reports: u64,
    flags: [bool; 8],
}

pub(super) struct Requests {
    /// The ID of the client session for commands that are submitted on this node. Their request
    /// keys serve as sequence numbers.
    session: u64,
    last_key: u64,
    pub(super) pending: BTreeMap<u64, Box<Pending>>,
    queued: Vec<u64>,
    /// The conditions that blocked requests depend on. Set while any request is waiting or has been
    /// forwarded.
    conditions: Option<Conditions>,
    pub(super) has_internal: bool,
    has_watchers: bool,
    pub(super) sweep_at: Option<Time>,
}

impl Requests {
    pub(super) fn new(session: u64) -> Self {
        Self {
            session,
            last_key: 0,
            pending: BTreeMap::new(),
            queued: Vec::new(),
            conditions: None,
            has_internal: false,
            has_watchers: false,
            sweep_at: None,
        }
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    pub(super) fn retry(&mut self, key: u64) {
        if let Some(request) = self
            .pending
            .get_mut(&key)
            .filter(|it| it.state.is_running())
        {
            request.state = State::Queued;
            self.queued.push(key);
        }
    }

    pub(super) fn retry_read(&mut self, key: u64) {
        self.pending
            .entry(key)
            .and_modify(|request| request.has_failed_locally = true);
        self.retry(key);
    }

    pub(super) fn retry_watching(&mut self) {
        if mem::take(&mut self.has_watchers) {
            self.retry_all(|state| *state == State::Watching);
        }
    }

    /// The ID that releases the replies to all commands that were submitted on this node so far.
    pub(super) fn release_of_all(&self) -> CommandId {
        CommandId::release(self.session, self.last_key + 1)
    }

    pub(super) fn retry_running_requests(&mut self) {
        self.retry_all(State::is_running);
    }

    /// Retries the requests that a stuck replica is running. They end by `deadline` at the latest.
    pub(super) fn retry_stuck_requests(&mut self, deadline: Time) {
        for request in self
            .pending
            .values_mut()
            .filter(|it| it.state == State::Running)
        {
            if request.stuck_until.is_none() && !request.operation.is_write() {
                request.attempts = 0;
            }
            request.deadline = *request.stuck_until.get_or_insert(deadline);
        }
        self.retry_running_requests();
    }

    /// Gives a query its own deadline, because the progress of commands says nothing about it.
    pub(super) fn begin_query(&mut self, shared: &Shared, key: u64) {
        let request = self.pending.get_mut(&key);
        if let Some(request) = request.filter(|it| it.state == State::Running) {
            (request.state, request.deadline) =
                (State::Querying, shared.now + shared.request_timeout);
        }
    }

    /// Whether the request's result would be wrong if the state were.
    pub(super) fn depends_on_state(&self, key: u64) -> bool {
        use Operation::{Barrier, Propose, ReadIndex, Visit};
        let operation = self.pending.get(&key).map(|it| &it.operation);
        operation.is_some_and(|it| {
            it.is_query() || matches!(it, Propose(_) | ReadIndex | Barrier | Visit(_))
        })
    }

    pub(super) fn is_querying(&self, key: u64) -> bool {
        (self.pending.get(&key)).is_some_and(|it| it.state == State::Querying)
    }

    /// Whether a membership change that `node` has forwarded is still pending.
    pub(super) fn has_change_from(&self, node: NodeId) -> bool {
        self.pending.values().any(|it| {
            matches!(it.origin, Origin::Peer(from, _) if from == node)
                && matches!(it.operation, Operation::Change(_))
        })
    }

    /// Requeues the requests that are waiting or were forwarded to `peer`. Returns whether any
    /// request is queued.
    pub(super) fn retry_forwarded(&mut self, peer: NodeId) -> bool {
        self.retry_all(|state| {
            matches!(state, State::Waiting(_)) || *state == State::Forwarded(peer)
        });
        self.has_queued()
    }

    fn retry_all(&mut self, should_retry: impl Fn(&State) -> bool) {
        for (key, request) in self
            .pending
            .iter_mut()
            .filter(|(_, it)| should_retry(&it.state))
        {
            request.state = State::Queued;
            self.queued.push(*key);
        }
    }
}

impl Group {
    pub(in crate::host) fn submit(
        &mut self,
        shared: &mut Shared,
        origin: Origin,
        operation: Operation,
    ) {
        if let Operation::Change(change) = &operation {
            self.end_opposite_changes(shared, change);
        }
        let begins_at = self.requests_begin_at(shared);
        let requests = &mut self.requests;
        if requests.pending.len() >= REQUESTS_MAX && origin != Origin::Internal {
            let error = Error::Unavailable(format!(
                "the group has {REQUESTS_MAX} open requests: wait for some"
            ));
            return self.respond(shared, origin, Err(error));
        }
        requests.last_key += 1;
        requests.has_internal |= origin == Origin::Internal;
        requests
            .sweep_at
            .get_or_insert_with(|| shared.now + shared.heartbeat_interval());
        requests.queued.push(requests.last_key);
        let is_remote = matches!(
            origin,
            Origin::Local {
                is_remote: true,
                ..
            }
        );
        let timeout = match operation {
            Operation::AwaitChange { micros, .. } => shared.request_timeout.min(micros),
            Operation::Change(_)
            | Operation::Transfer(_)
            | Operation::Snapshot
            | Operation::Compact => shared.request_timeout,
            _ if is_remote => shared.request_timeout.min(2 * shared.election_timeout),
            _ => shared.request_timeout,
        };
        let request = Pending {
            origin,
            operation,
            state: State::Queued,
            deadline: begins_at + timeout,
            attempts: 0,
            has_failed_locally: false,
            stuck_until: None,
            arrived_at: shared.now,
            index: self.applier.index,
            progress: 0,
            evidence_index: None,
        };
        requests
            .pending
            .insert(requests.last_key, shared.request_pool.allocate(request));
    }

    /// Completes a request, unless it has already been completed.
    pub(super) fn complete(
        &mut self,
        shared: &mut Shared,
        key: u64,
        mut result: Result<Response, Error>,
    ) {
        let Some(request) = self.requests.pending.remove(&key) else {
            return;
        };
        if request.attempts > 0 && request.operation.is_write() {
            result = result.map_err(Error::into_unknown);
        }
        if let (Operation::Propose(Proposal { id: Some(id), .. }), Ok(response)) =
            (&request.operation, &result)
            && id.session == self.requests.session
        {
            self.replies.delivered_bytes += response.bytes.len();
        }
        if matches!(request.origin, Origin::Local { .. }) {
            shared.metrics.count_request(&request.operation, &result);
        }
        if self.requests.pending.is_empty() {
            (self.requests.sweep_at, self.requests.conditions) = (None, None);
        }
        self.respond(shared, request.origin, result);
        shared.request_pool.free(request);
    }

    pub(super) fn respond(
        &mut self,
        shared: &mut Shared,
        origin: Origin,
        result: Result<Response, Error>,
    ) {
        match origin {
            Origin::Local { token, .. } => shared.outputs.push(Output::Response(token, result)),
            Origin::Peer(node, id) => {
                self.send(shared, node, GroupMessage::Answer(id, Box::new(result)));
            }
            Origin::Internal => self.requests.has_internal = false,
            Origin::Release => self.replies.open_releases -= 1,
        }
    }

    pub(super) fn fail_requests(&mut self, shared: &mut Shared, error: &Error) {
        while let Some(&key) = self.requests.pending.keys().next() {
            self.complete(shared, key, Err(error.clone()));
        }
    }

    pub(super) fn receive_answer(
        &mut self,
        shared: &mut Shared,
        from: NodeId,
        (session, key): ForwardId,
        result: Result<Response, Error>,
    ) {
        let requests = &mut self.requests;
        let Some(request) = requests
            .pending
            .get_mut(&key)
            .filter(|_| session == requests.session)
        else {
            return;
        };
        if result.as_ref().is_err_and(Error::is_definite) && !request.is_suspect_query() {
            request.attempts = request.attempts.saturating_sub(1);
        }
        match result {
            Err(error) if error.is_transient() => {
                if request.state == State::Forwarded(from) {
                    request.state = State::Waiting(match error {
                        Error::Unknown(cause) => cause,
                        error => error.to_string(),
                    });
                }
            }
            result => self.complete(shared, key, result),
        }
    }

    /// Attempts each request that is new, or that may no longer be blocked.
    pub(super) fn dispatch(&mut self, shared: &mut Shared) {
        if self.requests.sweep_at.is_some_and(|at| at <= shared.now) {
            self.expire_and_retry_requests(shared);
        }
        if let Some(before) = self.requests.conditions.take() {
            let now = self.conditions();
            if before != now {
                self.requests.retry_all(|state| match state {
                    State::Forwarded(_) => before.leader != now.leader,
                    state => matches!(state, State::Waiting(_)),
                });
            }
            self.requests.conditions = Some(now);
        }
        if !self.requests.has_queued() {
            return;
        }
        // Move the map out, so that an attempt can borrow both the group and its request.
        let (mut queued, mut pending) = (
            mem::take(&mut self.requests.queued),
            mem::take(&mut self.requests.pending),
        );
        let first_command = pending
            .iter()
            .find(|(_, it)| matches!(it.operation, Operation::Propose(_)));
        let (first_pending, mut ended) = (first_command.map_or(0, |(key, _)| *key), Vec::new());
        for key in queued.drain(..) {
            if let Some(request) = pending.get_mut(&key) {
                let attempt = self.attempt(shared, key, first_pending, request);
                ended.extend(
                    self.record_attempt(shared, key, request, attempt)
                        .map(|result| (key, result)),
                );
            }
        }
        (self.requests.queued, self.requests.pending) = (queued, pending);
        ended
            .into_iter()
            .for_each(|(key, result)| self.complete(shared, key, result));
        self.propose_entries(shared);
    }

    fn conditions(&self) -> Conditions {
        let raft = self.driver.raft();
        Conditions {
            leader: (raft.term(), raft.leader()),
            agreed: self.applier.state.agreed,
            snapshot: self.snapshot_index(),
            reports: self.reports.changes,
            flags: [
                self.is_tied(),
                self.applier.is_loading,
                self.applier.has_tried_engine,
                self.is_ready_leader(),
                self.has_current_commit_index(),
                self.driver.is_verified(),
                self.is_membership_settled(),
                raft.is_snapshot_durable(),
            ],
        }
    }

    /// Ends the requests that have made no progress, and retries the waiting ones.
    fn expire_and_retry_requests(&mut self, shared: &mut Shared) {
        self.requests.sweep_at = Some(shared.now + shared.heartbeat_interval());
        let raft = self.driver.raft();
        let is_progressing = self.is_applying()
            || self.driver.has_work() && self.driver.is_serving()
            || raft
                .progress()
                .any(|(node, _)| shared.peers.is_transferring(node));
        let mut expired = Vec::new();
        for (key, request) in &mut self.requests.pending {
            let cause = match &request.state {
                _ if request.stuck_until.is_some_and(|at| at <= shared.now) => STUCK,
                State::Running if is_progressing => {
                    request.deadline = shared.now + shared.request_timeout;
                    continue;
                }
                _ if shared.now < request.deadline => continue,
                State::Watching => {
                    expired.push((*key, Ok(Response::default())));
                    continue;
                }
                State::Running => "no quorum has answered in time",
                State::Querying => "the query has not returned in time",
                State::Waiting(cause) => cause,
                State::Queued | State::Forwarded(_) => continue,
            };
            let error = match request.is_suspect_query() {
                true => Error::Failed(format!("the query has not returned: {STUCK}")),
                false => Error::Unavailable(cause.to_owned()),
            };
            expired.push((*key, Err(error)));
        }
        for (key, result) in expired {
            self.complete(shared, key, result);
        }
        self.requests
            .retry_all(|state| matches!(state, State::Waiting(_)));
    }

    /// Updates the request's state with the outcome of an attempt. Returns the result if the
    /// request has ended.
    fn record_attempt(
        &mut self,
        shared: &mut Shared,
        key: u64,
        request: &mut Pending,
        attempt: Attempt,
    ) -> Option<Result<Response, Error>> {
        request.state = match (attempt, self.driver.raft().leader()) {
            (Attempt::Done(result), _) => return Some(result),
            (Attempt::Running, _) => State::Running,
            (Attempt::Confirm, _) if self.driver.is_serving() => {
                self.driver.read((key, None), ReadMode::Quorum);
                State::Running
            }
            (Attempt::Confirm, _) => State::Waiting(self.describe_wait(shared)),
            (Attempt::Watch, _) => {
                self.requests.has_watchers = true;
                State::Watching
            }
            (Attempt::Wait(cause), _) => State::Waiting(cause),
            // Do not forward a request that a peer has already forwarded, because that could create
            // a forwarding loop.
            (Attempt::Forward, _) if matches!(request.origin, Origin::Peer(..)) => {
                return Some(Err(Error::Unavailable("the leader has changed".to_owned())));
            }
            (Attempt::Forward, Some(_)) if request.is_suspect_query() && request.attempts > 0 => {
                State::Waiting(STUCK.to_owned())
            }
            (Attempt::Forward, Some(leader)) => {
                request.attempts += 1;
                let operation = Box::new(request.operation.clone());
                self.send(
                    shared,
                    leader,
                    GroupMessage::Forward((self.requests.session, key), operation),
                );
                State::Forwarded(leader)
            }
            (Attempt::Forward, None) => State::Waiting(self.describe_wait(shared)),
        };
        if request.state != State::Running && self.requests.conditions.is_none() {
            self.requests.conditions = Some(self.conditions());
        }
        None
    }

    fn attempt(
        &mut self,
        shared: &mut Shared,
        key: u64,
        first_pending: u64,
        request: &mut Pending,
    ) -> Attempt {
        let (commit, is_serving) = (self.driver.raft().commit(), self.driver.is_serving());
        let is_tied = self.is_tied();
        // After a start or a snapshot, a follower's state is trusted only once a quorum has matched
        // its digest.
        let is_trusted =
            self.driver.is_leader() || self.driver.is_verified() && self.trusted_leader().is_some();
        let may_read =
            !mem::take(&mut request.has_failed_locally) && is_serving && is_trusted && !is_tied;
        let is_confirmed = self.driver.is_leader() || self.driver.is_confirmed();
        // An old commit index is safe, but can cause an unknown outcome. A replica whose log is
        // stuck gets no newer one.
        if let Operation::Propose(Proposal { id: id @ None, .. }) = &mut request.operation
            && (self.has_current_commit_index() || self.is_log_stalled(shared))
        {
            *id = Some(CommandId {
                session: self.requests.session,
                sequence: key,
                first_pending,
                committed_before: commit,
            });
        }
        if let Operation::QueryLeased(query) = &mut request.operation
            && !self.has_leases(shared)
        {
            request.operation = Operation::Query(mem::take(query));
        }
        match &request.operation {
            Operation::Change(_) | Operation::Transfer(_) if request.attempts >= LEADERS_MAX => {
                return Attempt::Done(Err(Error::Unavailable(
                    "the leadership keeps changing: check each member's status".to_owned(),
                )));
            }
            Operation::Transfer(to)
                if *to == shared.config.id && (!is_serving || self.is_disk_low(shared)) =>
            {
                return Attempt::Done(Err(Error::Refused(format!(
                    "node {to} cannot lead: {}",
                    self.outage().unwrap_or("its disk is nearly full")
                ))));
            }
            Operation::TrustLocalState => return self.trust_local_state(shared, request),
            Operation::AwaitLoad => return self.await_load(shared, request),
            Operation::AwaitEngine if self.applier.has_tried_engine => {
                return Attempt::Done(Ok(Response::default()));
            }
            Operation::Status => return self.attempt_status(shared, request.origin),
            Operation::LocalStatus => return self.respond_with_status(shared),
            Operation::AwaitChange { after, .. } if self.applier.state.applied.index > *after => {
                return Attempt::Done(Ok(Response::default()));
            }
            Operation::AwaitChange { .. } => {
                // Such a replica sees no change, so its caller soon asks the leader again.
                if !is_serving {
                    request.deadline = shared.now;
                }
                return Attempt::Watch;
            }
            Operation::Visit(visit)
                if is_serving && !is_tied && self.applier.state.applied.index >= visit.index =>
            {
                self.applier.visits.push((key, visit.visitor.clone()));
            }
            Operation::AwaitEngine | Operation::Visit(_) => {
                return Attempt::Wait(self.describe_wait(shared));
            }
            Operation::Propose(_)
            | Operation::Query(_)
            | Operation::QueryLeased(_)
            | Operation::ReadIndex
            | Operation::Barrier
                if self.is_likely_duplicate_group() =>
            {
                return Attempt::Wait(self.describe_wait(shared));
            }
            operation
                if is_tied
                    && self.driver.is_leader()
                    && (operation.is_query() || matches!(operation, Operation::Propose(_))) =>
            {
                return Attempt::Wait(TIED.to_owned());
            }
            Operation::Query(query) if may_read && is_confirmed => {
                self.driver
                    .read((key, Some(query.clone())), ReadMode::Quorum);
            }
            Operation::QueryLeased(query) if may_read && self.driver.is_leader() => {
                self.driver
                    .read((key, Some(query.clone())), ReadMode::Lease);
            }
            Operation::ReadIndex | Operation::Barrier if may_read && !is_confirmed => {
                let cause = "too few members of this version can confirm this replica's state: \
                    use the leader, or finish the upgrade";
                return Attempt::Wait(cause.to_owned());
            }
            Operation::ReadIndex | Operation::Barrier if may_read => {
                self.snapshots.has_direct_readers |=
                    matches!(request.operation, Operation::ReadIndex);
                self.driver.read((key, None), ReadMode::Quorum);
            }
            Operation::QueryStale(query) if is_serving && !is_tied && !self.is_joining() => {
                self.driver.read_stale((key, Some(query.clone())), 0);
            }
            Operation::CommitIndex if self.has_current_commit_index() => {
                return Attempt::Done(Ok(Response::of_commit(commit, shared.peers.cluster_id())));
            }
            Operation::Compact if self.applier.is_database => {
                return self.attempt_checkpoint(shared, request);
            }
            Operation::Snapshot | Operation::Compact => {
                return self.attempt_snapshot(shared, request);
            }
            Operation::Propose(Proposal { id: None, .. })
            | Operation::ReadIndex
            | Operation::Barrier => {
                return self.wait(shared, request);
            }
            // Do not forward a release record. Only the leader that received the members' release
            // announcements may propose it. The same holds for an identity, and for the time.
            Operation::Release(_) | Operation::Identity | Operation::Tick
                if !self.driver.is_leader() =>
            {
                return Attempt::Done(Ok(Response::default()));
            }
            _ if !self.driver.is_leader() => return Attempt::Forward,
            // Run membership changes without waiting for the state machine, because they are how a
            // failed replica is replaced.
            Operation::Change(change) => {
                return self.attempt_change(shared, &change.clone(), request);
            }
            Operation::Transfer(to) => return self.attempt_transfer(shared, *to),
            Operation::Delete => return self.attempt_log_entry(shared, key, request),
            _ if !self.is_ready_leader() => return self.wait(shared, request),
            _ => return self.attempt_log_entry(shared, key, request),
        }
        Attempt::Running
    }

    /// Whether all voters have promised what a lease needs. A node that has not may also be of a
    /// release that cannot decode such a query.
    fn has_leases(&self, shared: &Shared) -> bool {
        let members = self.driver.raft().log().membership();
        let voters = members.voters.iter().chain(&members.outgoing).copied();
        let mut nodes = voters.chain(self.driver.raft().leader());
        shared.config.lease_reads && nodes.all(|node| shared.peers.respects_leases(node))
    }

    /// Declares this replica right, and then makes it the leader, whose word its opponents accept.
    fn trust_local_state(&mut self, shared: &Shared, request: &mut Pending) -> Attempt {
        if !self.is_tied() {
            let cause = match self.meta.has_diverged {
                true => "it is already decided that this replica is wrong: replace it",
                false => "no voter contradicts this replica, so there is no tie to decide",
            };
            return Attempt::Done(Err(Error::Refused(cause.to_owned())));
        }
        let (node, opponents) = (shared.config.id, Vec::from_iter(self.driver.opponents()));
        log::warn!(
            "node {node}, group {}: the operator prefers this state to that of nodes {opponents:?}",
            self.id
        );
        self.driver.overrule_opponents();
        request.operation = Operation::Transfer(node);
        Attempt::Wait("this replica does not lead yet".to_owned())
    }

    fn await_load(&self, shared: &Shared, request: &mut Pending) -> Attempt {
        match &self.applier.failure {
            Some(failure) => Attempt::Done(Err(Error::Failed(failure.clone()))),
            None if self.applier.state.applied.index > 0 => Attempt::Done(Ok(Response::default())),
            None => self.wait(shared, request),
        }
    }

    /// Whether this replica was invited to the group and has no state yet. A restored group has
    /// never had the empty state.
    fn is_joining(&self) -> bool {
        let snapshot = self.driver.raft().log().snapshot();
        self.applier.state.applied.index == 0 && snapshot.membership().voters.is_empty()
    }

    /// Whether a write of this replica has been waiting for the disk for an election timeout.
    fn is_log_stalled(&self, shared: &Shared) -> bool {
        let since = shared.log.busy_since().filter(|_| self.unstored > 0);
        since.is_some_and(|at| shared.now >= at + shared.election_timeout)
    }

    /// Whether a batch is running, and making progress.
    pub(super) fn is_applying(&self) -> bool {
        self.applier.replica.is_none() && !self.driver.is_stuck()
    }

    /// Undoes the bookkeeping for an attempt that Raft has rejected.
    pub(super) fn withdraw(&mut self, key: u64, cause: String) {
        if let Some(request) = self.requests.pending.get_mut(&key) {
            (request.state, request.attempts) = (State::Waiting(cause), request.attempts - 1);
        }
        self.requests.conditions = Some(self.conditions());
    }

    /// Whether the entry at the commit index is from the current term, which means that the commit
    /// index is recent.
    pub(super) fn has_current_commit_index(&self) -> bool {
        let raft = self.driver.raft();
        raft.leader().is_some() && raft.log().term(raft.commit()) == Some(raft.term())
    }

    /// Makes the request wait for the leader or the state machine. Its deadline is extended while
    /// the state machine is busy with earlier entries.
    fn wait(&self, shared: &Shared, request: &mut Pending) -> Attempt {
        if self.applier.replica.is_none()
            && self.applier.index <= request.index
            && self.outage().is_none()
        {
            request.deadline = shared.now + shared.request_timeout;
        }
        Attempt::Wait(self.describe_wait(shared))
    }

    pub(super) fn describe_wait(&self, shared: &Shared) -> String {
        let down: Vec<_> = self
            .members()
            .into_iter()
            .filter(|node| !shared.peers.is_up(*node))
            .collect();
        match (self.outage(), self.driver.raft().leader()) {
            (Some(outage), ..) => format!("node {}: {outage}", shared.config.id),
            (_, Some(_)) => "this replica has not caught up with the group yet".to_owned(),
            _ if self.is_awaiting_nodes(shared) => self.describe_awaited_nodes(shared),
            _ if down.is_empty() => "the group has no leader".to_owned(),
            _ => format!("the group has no leader, and the nodes {down:?} are unreachable"),
        }
    }
}
