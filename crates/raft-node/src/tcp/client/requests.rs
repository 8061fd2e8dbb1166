//! Gives a client's commands their IDs, and repeats its requests at one node after another.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tcp_mesh::Security;
use tokio::time::{Instant, sleep, timeout_at};

use super::link::Link;
use crate::host::Response;
use crate::host::request::Operation;
use crate::replica::CommandId;
use crate::{Error, GroupId};

/// The maximum age of a cached commit index. An older index could predate the eviction of a
/// session.
const INDEX_AGE_MAX: Duration = Duration::from_secs(10);
/// How long the client waits before retrying, once it has tried every node.
const BACKOFF: Duration = Duration::from_millis(100);
/// The size from which received replies are worth an entry that releases them. The next command
/// does so for free, but a client that has been quiet may never send one.
const RELEASE_BYTES_MIN: usize = 16 << 10;
const QUIET_RELEASE_BYTES_MIN: usize = 128;
const QUIET_TIME: Duration = Duration::from_secs(1);

/// When a request gives up.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) retry_timeout: Duration,
    pub(super) deadline: Option<Instant>,
}

pub(super) struct Requests {
    cluster: Arc<str>,
    pub(super) addresses: Vec<String>,
    security: Security,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_sequence: u64,
    session: Option<u64>,
    cluster_id: Option<u64>,
    links: FxHashMap<usize, Link>,
    /// The node that answered most recently. Requests to new groups try it first.
    node: usize,
    groups: FxHashMap<GroupId, GroupState>,
}

#[derive(Default)]
struct GroupState {
    node: Option<usize>,
    pending: BTreeSet<u64>,
    committed: Option<(u64, Instant)>,
    /// The size of the replies since the client last had no command open, and when that was.
    received_bytes: usize,
    idle_at: Option<Instant>,
}

impl Requests {
    pub(super) fn new(cluster: Arc<str>, addresses: Vec<String>, security: Security) -> Self {
        Self {
            cluster,
            addresses,
            security,
            state: Mutex::default(),
        }
    }

    /// Returns a client of the same cluster that shares no connection with this one.
    pub(super) fn with_own_connections(&self) -> Self {
        let new = Self::new(
            self.cluster.clone(),
            self.addresses.clone(),
            self.security.clone(),
        );
        new.state.lock().cluster_id = self.state.lock().cluster_id;
        new
    }

    /// Returns the connection to the node that has last answered.
    pub(super) fn current_link(&self) -> Link {
        let node = self.state.lock().node;
        self.link(node)
    }

    pub(super) async fn submit(
        &self,
        group: GroupId,
        mut operation: Operation,
        limits: Limits,
    ) -> Result<Response, Error> {
        let Operation::Propose(proposal) = &mut operation else {
            return self.request(group, &operation, limits).await;
        };
        if proposal.id.is_some() {
            return self.request(group, &operation, limits).await;
        }
        let known = self
            .state
            .lock()
            .groups
            .get(&group)
            .and_then(|it| it.committed);
        let committed_before = match known.filter(|(_, at)| at.elapsed() < INDEX_AGE_MAX) {
            Some((index, _)) => index,
            None => {
                self.request(group, &Operation::CommitIndex, limits)
                    .await?
                    .index
            }
        };
        let id = self
            .next_command(group, committed_before)
            .map_err(|error| Error::Unavailable(error.to_string()))?;
        proposal.id = Some(id);
        let pending = PendingCommand(self, group, id.sequence);
        let response = self.request(group, &operation, limits).await?;
        drop(pending);
        if let Some(release) = self.record_reply(group, id.session, response.bytes.len()) {
            // The process may end as soon as it has the reply, so the release must leave first.
            let link = self.current_link();
            link.send_without_answer(group, &Operation::release(release))
                .await;
        }
        Ok(response)
    }

    /// Returns the ID that releases all replies so far, if that is worthwhile now.
    fn record_reply(&self, group: GroupId, session: u64, bytes: usize) -> Option<CommandId> {
        let state = &mut *self.state.lock();
        let known = state.groups.entry(group).or_default();
        known.received_bytes += bytes;
        if !known.pending.is_empty() {
            return None;
        }
        let idle_before = known.idle_at.replace(Instant::now());
        let bytes_min = match idle_before.is_none_or(|at| at.elapsed() >= QUIET_TIME) {
            true => QUIET_RELEASE_BYTES_MIN,
            false => RELEASE_BYTES_MIN,
        };
        let is_worthwhile = std::mem::take(&mut known.received_bytes) >= bytes_min;
        is_worthwhile.then(|| CommandId::release(session, state.last_sequence + 1))
    }

    fn next_command(&self, group: GroupId, committed_before: u64) -> io::Result<CommandId> {
        let mut state = self.state.lock();
        let session = state.session.map_or_else(getrandom::u64, Ok)?;
        state.session = Some(session);
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        let pending = &mut state.groups.entry(group).or_default().pending;
        let first_pending = pending.first().copied().unwrap_or(sequence);
        pending.insert(sequence);
        Ok(CommandId {
            session,
            sequence,
            first_pending,
            committed_before,
        })
    }

    async fn request(
        &self,
        group: GroupId,
        operation: &Operation,
        limits: Limits,
    ) -> Result<Response, Error> {
        let is_late = || limits.deadline.is_some_and(|at| Instant::now() >= at);
        let (started, count) = (Instant::now(), self.addresses.len());
        let first = {
            let state = self.state.lock();
            state
                .groups
                .get(&group)
                .and_then(|it| it.node)
                .unwrap_or(state.node)
        };
        let (mut may_have_run, mut errors) = (false, BTreeMap::new());
        for node in (0..count).cycle().skip(first) {
            let result = self.attempt(node, group, operation, limits).await;
            {
                let state = &mut *self.state.lock();
                let known = state.groups.entry(group).or_default();
                let error = match result {
                    Ok(response) => {
                        (state.node, known.node) = (node, Some(node));
                        // The other responses may come from a replica that lags far behind.
                        if matches!(
                            operation,
                            Operation::Propose(_) | Operation::Query(_) | Operation::CommitIndex
                        ) {
                            known.committed = Some((response.index, started));
                        }
                        return Ok(response);
                    }
                    Err(Error::Unknown(cause)) => {
                        may_have_run = operation.is_write();
                        Error::Unavailable(cause)
                    }
                    Err(error) => error,
                };
                // After a transient error, move on to the next node, so that a later request does
                // not start at the node that failed.
                known.node = Some((node + usize::from(error.is_transient())) % count);
                // An earlier cause says more than an attempt that the deadline has cut short.
                if !is_late() || !error.is_transient() || !errors.contains_key(&node) {
                    errors.insert(node, error);
                }
            }
            let is_final = !errors[&node].is_transient();
            if is_final || started.elapsed() >= limits.retry_timeout {
                break;
            }
            if (node + 1) % count == first && !is_late() {
                sleep(BACKOFF).await;
            }
            if is_late() {
                break;
            }
        }
        let error = combine_errors(&errors.into_values().collect::<Vec<_>>());
        Err(if may_have_run {
            error.into_unknown()
        } else {
            error
        })
    }

    async fn attempt(
        &self,
        node: usize,
        group: GroupId,
        operation: &Operation,
        limits: Limits,
    ) -> Result<Response, Error> {
        let link = self.link(node);
        let send = async |operation| {
            let Some(deadline) = limits.deadline else {
                return link.send(group, operation).await;
            };
            let late = |_| Error::Unknown(format!("{}: no answer in time", self.addresses[node]));
            timeout_at(deadline, link.send(group, operation))
                .await
                .map_err(late)?
        };
        // These must be available without a leader, which the check needs.
        let is_local = matches!(
            operation,
            Operation::Status
                | Operation::LocalStatus
                | Operation::QueryStale(_)
                | Operation::Compact
        );
        if is_local || link.is_checked.load(Ordering::Relaxed) {
            return send(operation).await;
        }
        let answer = send(&Operation::CommitIndex).await;
        let answer = answer.map_err(|error| match error {
            Error::Unknown(cause) => Error::Unavailable(cause),
            error => error,
        })?;
        self.check_cluster(node, answer.cluster_id())?;
        link.is_checked.store(true, Ordering::Relaxed);
        match operation {
            Operation::CommitIndex => Ok(answer),
            _ => send(operation).await,
        }
    }

    fn check_cluster(&self, node: usize, found: Option<u64>) -> Result<(), Error> {
        let mut state = self.state.lock();
        if state.cluster_id == found {
            return Ok(());
        }
        let Some(own) = state.cluster_id else {
            // Nodes that have answered without an ID must now show this one.
            for link in state.links.values() {
                link.is_checked.store(false, Ordering::Relaxed);
            }
            state.cluster_id = found;
            return Ok(());
        };
        Err(Error::Unavailable(format!(
            "{} does not belong to cluster {own:016x}, which this client has used: check the \
             addresses, or create a new client if the cluster was restored",
            self.addresses[node]
        )))
    }

    fn link(&self, node: usize) -> Link {
        let links = &mut self.state.lock().links;
        if links.get(&node).is_none_or(Link::is_closed) {
            let link = Link::open(&self.addresses[node], &self.security, &self.cluster);
            links.insert(node, link);
        }
        links[&node].clone()
    }
}

/// Combines the latest error of each node into one, so that a node that is down or lacks the group
/// does not hide what the members have answered.
fn combine_errors(errors: &[Error]) -> Error {
    if let Some(error) = errors.iter().find(|error| !error.is_transient()) {
        return error.clone();
    }
    match errors {
        [] => Error::Refused("the client has no addresses".to_owned()),
        [first, rest @ ..] if rest.iter().all(|error| error == first) => first.clone(),
        _ => {
            let causes = errors.iter().map(|error| match error {
                Error::NoGroup(group) => format!("other nodes have no replica of group {group}"),
                error => error.to_string(),
            });
            Error::Unavailable(Vec::from_iter(causes.collect::<BTreeSet<_>>()).join("; "))
        }
    }
}

/// A guard that marks a command as finished, even if its future is dropped, so that the replicas
/// can discard its cached reply.
struct PendingCommand<'a>(&'a Requests, GroupId, u64);

impl Drop for PendingCommand<'_> {
    fn drop(&mut self) {
        self.0
            .state
            .lock()
            .groups
            .entry(self.1)
            .or_default()
            .pending
            .remove(&self.2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_group_error_does_not_hide_other_errors() {
        let after = |error| combine_errors(&[Error::NoGroup(7), error, Error::NoGroup(7)]);
        for error in [Error::NoGroup(7), Error::Refused("too new".to_owned())] {
            assert_eq!(after(error.clone()), error);
        }
        assert_eq!(
            after(Error::Unavailable("no leader".to_owned())),
            Error::Unavailable("no leader; other nodes have no replica of group 7".to_owned())
        );
    }
}
