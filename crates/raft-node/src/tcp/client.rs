//! A client for programs that embed no node.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tcp_mesh::Security;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::listener::Answer;
use super::stream::{Connection, Role, encode, write_frames};
use crate::host::request::Operation;
use crate::host::{Request, Response};
use crate::replica::CommandId;
use crate::{Error, GroupId, NodeId, StateMachine, Status};

/// The maximum age of a cached commit index. An older index could predate the eviction of a
/// session.
const INDEX_AGE_MAX: Duration = Duration::from_secs(10);
/// How long the client waits before retrying, once it has tried every node.
const BACKOFF: Duration = Duration::from_millis(100);

/// An async client of a cluster that uses [`Tcp`](crate::Tcp).
///
/// All its clones, tasks and groups share one connection to a node. If that node fails or lacks a
/// group, the client repeats the request at the next one; a command is still applied only once.
/// It learns no addresses, so list every node that a group may move to.
///
/// The client stays with the first [bootstrapped](crate::Node::bootstrap) cluster that answers it,
/// and skips the nodes of others. After a restore, create a new client.
///
/// ```no_run
/// # use raft_node::{Client, Security, StateMachine};
/// # type Failure = Box<dyn std::error::Error>;
/// # async fn vote<Votes: StateMachine<Command = String>>() -> Result<(), Failure> {
/// let client = Client::<Votes>::new("poll", ["db1:7000", "db2:7000"], Security::from_env()?);
/// let count = client.propose(1, &"Ada".to_owned()).await?;
/// # Ok(()) }
/// ```
pub struct Client<M> {
    inner: Arc<Inner>,
    timeout: Duration,
    machine: PhantomData<fn() -> M>,
}

struct Inner {
    cluster: Arc<str>,
    addresses: Vec<String>,
    security: Security,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last ID issued. Commands and attempts share this counter.
    last_id: u64,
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
}

/// The open requests of a connection. `None` once it has ended.
type Waiting = Arc<Mutex<Option<FxHashMap<u64, oneshot::Sender<Result<Response, Error>>>>>>;

#[derive(Clone)]
struct Link {
    frames: mpsc::UnboundedSender<(Vec<u8>, ())>,
    waiting: Waiting,
    /// Whether the node at the other end has shown that it belongs to the client's cluster.
    is_checked: Arc<AtomicBool>,
}

impl<M: StateMachine> Client<M> {
    /// Creates a client of the nodes at `addresses`, which it tries in this order. It connects at
    /// the first request. `security` is a [`Security`], or an optional [`Tls`](crate::tls::Tls).
    pub fn new(
        cluster: &str,
        addresses: impl IntoIterator<Item: Into<String>>,
        security: impl Into<Security>,
    ) -> Self {
        let addresses = addresses.into_iter().map(Into::into).collect();
        let inner = Arc::new(Inner {
            cluster: cluster.into(),
            addresses,
            security: security.into(),
            state: Mutex::default(),
        });
        Self {
            inner,
            timeout: Duration::from_secs(20),
            machine: PhantomData,
        }
    }

    /// Sets the time after which a request starts no further attempt. Default: 20 s. An attempt
    /// lasts as long as its node makes progress; for a fixed limit, use `tokio::time::timeout`.
    #[must_use]
    pub fn with_retry_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Like [`Group::propose`](crate::Group::propose).
    ///
    /// # Errors
    ///
    /// As [`query`](Self::query), or [`Error::Unknown`] if any attempt may have had an effect.
    pub async fn propose(&self, group: GroupId, command: &M::Command) -> Result<M::Reply, Error> {
        self.inner
            .propose(group, Operation::propose::<M>(command)?, self.timeout)
            .await?
            .value()
    }

    /// Like [`Group::query`](crate::Group::query).
    ///
    /// # Errors
    ///
    /// After the retry timeout, [`Error::NoGroup`] if all nodes that were tried lack the group, and
    /// otherwise [`Error::Unavailable`] with each node's cause. Other errors are not retried.
    pub async fn query(&self, group: GroupId, query: &M::Query) -> Result<M::Answer, Error> {
        self.inner
            .request(group, &Operation::query::<M>(query)?, self.timeout)
            .await?
            .value()
    }

    /// Returns the status of the group's leader. If the member that is asked knows no leader, it
    /// answers with its own status.
    ///
    /// # Errors
    ///
    /// As [`query`](Self::query).
    pub async fn status(&self, group: GroupId) -> Result<Status, Error> {
        let response = self.inner.request(group, &Operation::Status, self.timeout);
        response.await?.value()
    }

    /// Like [`Group::add_member`](crate::Group::add_member).
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose). Each change of members may be repeated.
    pub async fn add_member(
        &self,
        group: GroupId,
        node: NodeId,
        address: &str,
    ) -> Result<(), Error> {
        self.change(group, Request::add_member(node, address)).await
    }

    /// Like [`Group::add_learner`](crate::Group::add_learner).
    ///
    /// # Errors
    ///
    /// As [`add_member`](Self::add_member).
    pub async fn add_learner(
        &self,
        group: GroupId,
        node: NodeId,
        address: &str,
    ) -> Result<(), Error> {
        self.change(group, Request::add_learner(node, address))
            .await
    }

    /// Like [`Group::remove_member`](crate::Group::remove_member).
    ///
    /// # Errors
    ///
    /// As [`add_member`](Self::add_member).
    pub async fn remove_member(&self, group: GroupId, node: NodeId) -> Result<(), Error> {
        self.change(group, Request::remove_member(node)).await
    }

    /// Like [`Group::move_member`](crate::Group::move_member).
    ///
    /// # Errors
    ///
    /// As [`add_member`](Self::add_member).
    pub async fn move_member(
        &self,
        group: GroupId,
        from: NodeId,
        to: NodeId,
        address: &str,
    ) -> Result<(), Error> {
        self.change(group, Request::move_member(from, to, address))
            .await
    }

    async fn change(&self, group: GroupId, Request(change): Request) -> Result<(), Error> {
        let response = self.inner.request(group, &change, self.timeout);
        response.await.map(drop)
    }
}

impl Inner {
    async fn propose(
        &self,
        group: GroupId,
        mut operation: Operation,
        timeout: Duration,
    ) -> Result<Response, Error> {
        let known = self
            .state
            .lock()
            .groups
            .get(&group)
            .and_then(|it| it.committed);
        let committed_before = match known.filter(|(_, at)| at.elapsed() < INDEX_AGE_MAX) {
            Some((index, _)) => index,
            None => {
                self.request(group, &Operation::CommitIndex, timeout)
                    .await?
                    .index
            }
        };
        let id = self
            .next_command(group, committed_before)
            .map_err(|error| Error::Unavailable(error.to_string()))?;
        let _pending = PendingCommand(self, group, id.sequence);
        if let Operation::Propose(proposal) = &mut operation {
            proposal.id = Some(id);
        }
        self.request(group, &operation, timeout).await
    }

    fn next_command(&self, group: GroupId, committed_before: u64) -> io::Result<CommandId> {
        let mut state = self.state.lock();
        let (session, sequence) = (
            state.session.map_or_else(getrandom::u64, Ok)?,
            state.last_id + 1,
        );
        (state.session, state.last_id) = (Some(session), sequence);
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
        timeout: Duration,
    ) -> Result<Response, Error> {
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
            let result = self.attempt(node, group, operation).await;
            {
                let state = &mut *self.state.lock();
                let known = state.groups.entry(group).or_default();
                let error = match result {
                    Ok(response) => {
                        (state.node, known.node) = (node, Some(node));
                        // The other responses may come from a replica that lags far behind.
                        if !matches!(operation, Operation::Status | Operation::Change(_)) {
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
                errors.insert(node, error);
            }
            if !errors[&node].is_transient() || started.elapsed() >= timeout {
                break;
            }
            if (node + 1) % count == first {
                sleep(BACKOFF).await;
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
    ) -> Result<Response, Error> {
        let link = self.link(node);
        // A status names its cluster, and must be available without a leader.
        if link.is_checked.load(Ordering::Relaxed) || matches!(operation, Operation::Status) {
            return self.send(node, &link, group, operation).await;
        }
        let answer = self.send(node, &link, group, &Operation::CommitIndex).await;
        let answer = answer.map_err(|error| match error {
            Error::Unknown(cause) => Error::Unavailable(cause),
            error => error,
        })?;
        self.check_cluster(node, answer.cluster_id())?;
        link.is_checked.store(true, Ordering::Relaxed);
        match operation {
            Operation::CommitIndex => Ok(answer),
            _ => self.send(node, &link, group, operation).await,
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
        if links.get(&node).is_none_or(|link| link.frames.is_closed()) {
            links.insert(node, self.connect(node));
        }
        links[&node].clone()
    }

    async fn send(
        &self,
        node: usize,
        link: &Link,
        group: GroupId,
        operation: &Operation,
    ) -> Result<Response, Error> {
        let address = &self.addresses[node];
        let id = {
            let mut state = self.state.lock();
            state.last_id += 1;
            state.last_id
        };
        let (sender, result) = oneshot::channel();
        match (&mut *link.waiting.lock(), encode(&(id, group, operation))) {
            (Some(waiting), Ok(frame)) => {
                waiting.insert(id, sender);
                drop(link.frames.send((frame, ())));
            }
            _ => return Err(Error::Unavailable(format!("{address}: cannot connect"))),
        }
        let lost = |_| Error::Unknown(format!("{address}: the connection was lost"));
        result.await.map_err(lost)?
    }

    fn connect(&self, node: usize) -> Link {
        let (frames, mut unsent) = mpsc::unbounded_channel();
        let waiting = Arc::new(Mutex::new(Some(FxHashMap::default())));
        let (address, security, cluster) = (
            self.addresses[node].clone(),
            self.security.clone(),
            self.cluster.clone(),
        );
        let requests = OpenRequests(waiting.clone());
        tokio::spawn(async move {
            let Connection { mut reader, writer } =
                match Connection::open(&address, &security, &cluster, Role::Client).await {
                    Ok(connection) => connection,
                    Err(error) if needs_credentials(&security, &error) => {
                        return requests.fail(&Error::Refused(error.to_string()));
                    }
                    Err(error) => return requests.fail(&Error::Unavailable(error.to_string())),
                };
            reader.must_progress = true;
            let read = async {
                while let Ok(answer) = reader.decode().await {
                    requests.complete(answer);
                }
            };
            tokio::select! {
                () = read => {}
                _ = write_frames(writer, Vec::new(), &mut unsent) => {}
            }
        });
        Link {
            frames,
            waiting,
            is_checked: Arc::default(),
        }
    }
}

/// Another attempt would be refused in the same way.
fn needs_credentials(security: &Security, error: &io::Error) -> bool {
    matches!(security, Security::Loopback) && error.kind() == io::ErrorKind::PermissionDenied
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

/// A guard that fails a connection's open requests when its task ends, even if the task's runtime
/// is dropped.
struct OpenRequests(Waiting);

impl OpenRequests {
    fn complete(&self, answer: Answer) {
        if let Some((id, result)) = answer
            && let Some(sender) = self
                .0
                .lock()
                .as_mut()
                .and_then(|waiting| waiting.remove(&id))
        {
            drop(sender.send(result));
        }
    }

    fn fail(&self, error: &Error) {
        let waiting = self.0.lock().take();
        waiting
            .into_iter()
            .flatten()
            .for_each(|(_, sender)| drop(sender.send(Err(error.clone()))));
    }
}

impl Drop for OpenRequests {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

/// A guard that marks a command as finished, even if its future is dropped, so that the replicas
/// can discard its cached reply.
struct PendingCommand<'a>(&'a Inner, GroupId, u64);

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

impl<M> Clone for Client<M> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            ..*self
        }
    }
}

impl<M> fmt::Debug for Client<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client")
            .field(&self.inner.addresses)
            .finish()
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
