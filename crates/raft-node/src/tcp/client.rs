//! A client for programs that embed no node.

mod link;
mod requests;

use std::io::Write;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use durable_files::NewFile;
use tcp_mesh::Security;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::BlockingClient;
use crate::host::request::Operation;
use crate::host::{Request, Response};
use crate::node::{in_background, wait_for};
use crate::{Error, GroupId, NodeId, StateMachine, Status};
use requests::{Limits, Requests};

/// An async client of a cluster that uses [`Tcp`](crate::Tcp). It works on any runtime and any
/// thread, because one background thread runs the connections of all clients in the process.
///
/// All its clones, tasks and groups share one connection to a node. If that node fails or lacks a
/// group, the client repeats the request at the next one; a command is still applied only once.
/// A node counts as failed after 2 s of silence, or 5 s while the client connects to it.
/// The client learns no addresses, so list every node that a group may move to.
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
///
/// # Errors
///
/// After the retry timeout, a request fails with [`Error::NoGroup`] if all nodes that were tried
/// lack the group, and otherwise with [`Error::Unavailable`] and each node's cause. A command or a
/// change of members fails with [`Error::Unknown`] if any attempt may have had an effect. Other
/// errors are not retried.
pub struct Client<M> {
    requests: Arc<Requests>,
    retry_timeout: Duration,
    timeout: Option<Duration>,
    machine: PhantomData<fn() -> M>,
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
        Self {
            requests: Arc::new(Requests::new(cluster.into(), addresses, security.into())),
            retry_timeout: Duration::from_secs(20),
            timeout: None,
            machine: PhantomData,
        }
    }

    /// Sets the time after which a request starts no further attempt. Default: 20 s. An attempt
    /// lasts as long as its node makes progress.
    #[must_use]
    pub fn with_retry_timeout(self, retry_timeout: Duration) -> Self {
        Self {
            retry_timeout,
            ..self
        }
    }

    /// Retries each request for this long, and then ends it even if its node makes progress.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self {
            retry_timeout: timeout,
            timeout: Some(timeout),
            ..self
        }
    }

    /// Returns the same client with methods that block.
    pub fn blocking(self) -> BlockingClient<M> {
        BlockingClient(self)
    }

    /// Like [`Group::propose`](crate::Group::propose).
    pub async fn propose(&self, group: GroupId, command: &M::Command) -> Result<M::Reply, Error> {
        self.submit(group, Operation::propose::<M>(command)?)
            .await?
            .value()
    }

    /// Like [`Group::propose_once`](crate::Group::propose_once).
    pub async fn propose_once(
        &self,
        group: GroupId,
        id: impl AsRef<[u8]>,
        command: &M::Command,
    ) -> Result<M::Reply, Error> {
        let operation = Operation::propose::<M>(command)?.named(id.as_ref(), command)?;
        self.submit(group, operation).await?.value()
    }

    /// Like [`Group::query`](crate::Group::query).
    pub async fn query(&self, group: GroupId, query: &M::Query) -> Result<M::Answer, Error> {
        let operation = Operation::query::<M>(Operation::Query, query)?;
        self.submit(group, operation).await?.value()
    }

    /// Like [`Group::query_leased`](crate::Group::query_leased). A follower forwards it, so it is
    /// quickest if the leader is the first of the addresses.
    pub async fn query_leased(&self, group: GroupId, query: &M::Query) -> Result<M::Answer, Error> {
        let operation = Operation::query::<M>(Operation::QueryLeased, query)?;
        self.submit(group, operation).await?.value()
    }

    /// Like [`Group::query_stale`](crate::Group::query_stale), on the first node that answers.
    pub async fn query_stale(&self, group: GroupId, query: &M::Query) -> Result<M::Answer, Error> {
        let operation = Operation::query::<M>(Operation::QueryStale, query)?;
        self.submit(group, operation).await?.value()
    }

    /// Like [`Group::wait_for`](crate::Group::wait_for).
    pub async fn wait_for(
        &self,
        group: GroupId,
        query: &M::Query,
        timeout: Duration,
        is_wanted: impl FnMut(&M::Answer) -> bool,
    ) -> Result<Option<M::Answer>, Error> {
        let query = Operation::query::<M>(Operation::Query, query)?;
        wait_for::<M, _>(query, timeout, is_wanted, |it| self.submit(group, it)).await
    }

    /// Returns the status of the group's leader. If the member that is asked knows no leader, it
    /// answers with its own status.
    pub async fn status(&self, group: GroupId) -> Result<Status, Error> {
        self.submit(group, Operation::Status).await?.value()
    }

    /// Returns the status of the first node that answers.
    pub async fn local_status(&self, group: GroupId) -> Result<Status, Error> {
        self.submit(group, Operation::LocalStatus).await?.value()
    }

    /// Like [`Group::add_member`](crate::Group::add_member). Each change of members may be
    /// repeated.
    pub async fn add_member(
        &self,
        group: GroupId,
        node: NodeId,
        address: &str,
    ) -> Result<(), Error> {
        self.change(group, Request::add_member(node, address)).await
    }

    /// Like [`Group::add_learner`](crate::Group::add_learner).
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
    pub async fn remove_member(&self, group: GroupId, node: NodeId) -> Result<(), Error> {
        self.change(group, Request::remove_member(node)).await
    }

    /// Like [`Group::move_member`](crate::Group::move_member).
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

    /// Like [`Group::transfer_leadership`](crate::Group::transfer_leadership).
    pub async fn transfer_leadership(&self, group: GroupId, to: NodeId) -> Result<(), Error> {
        self.change(group, Request::transfer_leadership(to)).await
    }

    /// Like [`Group::snapshot`](crate::Group::snapshot), on the first node that answers.
    pub async fn snapshot(&self, group: GroupId) -> Result<(), Error> {
        self.change(group, Request(Operation::Compact)).await
    }

    /// Like [`Group::backup`](crate::Group::backup), into a file on this host. Returns the index of
    /// the last entry in it. The client's timeouts apply only until a node begins the backup.
    pub async fn backup(&self, group: GroupId, path: impl AsRef<Path>) -> Result<u64, Error> {
        // A node keeps one backup for each connection, until that closes.
        let requests = self.requests.with_own_connections();
        let limits = self.limits();
        let path = path.as_ref().to_owned();
        in_background(async move { download(&requests, group, path, limits).await }).await
    }

    async fn change(&self, group: GroupId, Request(change): Request) -> Result<(), Error> {
        self.submit(group, change).await.map(drop)
    }

    fn limits(&self) -> Limits {
        Limits {
            retry_timeout: self.retry_timeout,
            deadline: self.timeout.and_then(|it| Instant::now().checked_add(it)),
        }
    }

    async fn submit(&self, group: GroupId, operation: Operation) -> Result<Response, Error> {
        let requests = self.requests.clone();
        let mut limits = self.limits();
        // This request has its own end, and silence until then is no failure.
        if matches!(operation, Operation::AwaitChange { .. }) {
            limits.deadline = None;
        }
        in_background(async move { requests.submit(group, operation, limits).await }).await
    }
}

async fn download(
    requests: &Requests,
    group: GroupId,
    path: PathBuf,
    limits: Limits,
) -> Result<u64, Error> {
    let file = on_disk(&path, {
        let path = path.clone();
        move || NewFile::create(&path)
    });
    let mut file = file.await?;
    requests.submit(group, Operation::Barrier, limits).await?;
    let link = requests.current_link();
    let send = async |operation| match link.send(group, &operation).await {
        Err(Error::Unknown(cause)) => Err(Error::Unavailable(cause)),
        result => result,
    };
    let index = send(Operation::Backup).await?.index;
    for number in 0.. {
        let part = send(Operation::BackupPart(number)).await?.bytes;
        if part.is_empty() {
            break;
        }
        file = on_disk(&path, move || file.file().write_all(&part).map(|()| file)).await?;
    }
    on_disk(&path, move || file.keep().map(|_| index)).await
}

async fn on_disk<T: Send + 'static>(
    path: &Path,
    access: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let result = spawn_blocking(access).await;
    let result = result.unwrap_or_else(|panic| Err(panic.into()));
    result.map_err(|error| Error::Failed(format!("{}: {error}", path.display())))
}

impl<M> Clone for Client<M> {
    fn clone(&self) -> Self {
        Self {
            requests: self.requests.clone(),
            ..*self
        }
    }
}

impl<M> fmt::Debug for Client<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client")
            .field(&self.requests.addresses)
            .finish()
    }
}
