//! The tokio adapter: runs a [`Host`] on threads of its own.

mod background;
mod batching;
mod clock;
mod command_queue;
mod event_loop;
mod group;
mod relay;
mod runners;
mod transport;
mod wait;
mod workers;

use std::collections::BTreeMap;
use std::fs::File;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io, thread};

use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};

use crate::descriptors::check_room_for_engine;
use crate::disk::Disk;
use crate::error::prefix_error_with;
use crate::host::request::{Operation, Proposal};
use crate::host::{Host, Start};
use crate::replica::{SnapshotStore, validate_command};
use crate::{Config, Error, GroupId, NodeError, NodeId, StateMachine, backup};
pub(crate) use background::in_background;
pub(crate) use event_loop::Responder;
use event_loop::{EventLoop, Handle, Input};
pub use group::Group;
pub use transport::{Inbox, Transport};
pub(crate) use wait::wait_for;

/// A running node: the replicas of any number of groups, each with a state machine `M`.
///
/// Raft and the transport have threads of their own, so a busy application delays no
/// heartbeat. Dropping the node stops it as a crash would, and blocks until running calls of
/// state machines have returned; prefer [`shutdown`](Self::shutdown).
///
/// The [crate's page](crate) has an example.
pub struct Node<M> {
    handle: Handle,
    /// Set once the node has released its files and ports.
    ended: watch::Receiver<Option<Result<(), Arc<NodeError>>>>,
    thread: Option<thread::JoinHandle<()>>,
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> Node<M> {
    /// Starts the first node of a new cluster. Then call [`create_group`](Self::create_group) or
    /// [`restore_group`](Self::restore_group), which gives the cluster its random ID. The group
    /// begins once its other members and all of [`Config::peers`] have [joined](Self::join).
    ///
    /// Call this only on an operator's request, and never because the directory is empty.
    ///
    /// # Errors
    ///
    /// As [`reopen`](Self::reopen), but if the directory already belongs to a cluster instead of if
    /// it is empty. The node [stops](Self::stopped) if another cluster expects it before its first
    /// election. So it does later, if it has never had a peer and that cluster has a quorum.
    pub async fn bootstrap(
        config: Config,
        disk: impl Disk,
        transport: impl Transport,
        open: impl Fn(GroupId) -> io::Result<M> + Send + Sync + 'static,
    ) -> Result<Self, NodeError> {
        Self::start_as(Start::Bootstrap, config, disk, transport, open).await
    }

    /// Starts a node that waits until a group adds it, and then belongs to that group's cluster.
    /// Until then it creates no groups. If the node has run before, this reopens it.
    ///
    /// # Errors
    ///
    /// As [`reopen`](Self::reopen), except that the directory may be empty.
    pub async fn join(
        config: Config,
        disk: impl Disk,
        transport: impl Transport,
        open: impl Fn(GroupId) -> io::Result<M> + Send + Sync + 'static,
    ) -> Result<Self, NodeError> {
        Self::start_as(Start::Join, config, disk, transport, open).await
    }

    /// Recovers a node that has run before, with all its groups. This waits for their engines to
    /// open, for about a [request timeout](Config::request_timeout) at most.
    ///
    /// `open` creates the state machine of a group. It is called on a worker thread at each
    /// startup, when the node joins the group, and after the state machine has failed. Each group
    /// needs its own storage.
    ///
    /// # Errors
    ///
    /// If the directory has no log or [is a copy](Disk::is_copy), an engine was
    /// [not written with it](NodeError::ForeignEngine), the settings are invalid, or the disk or
    /// the transport cannot be used.
    pub async fn reopen(
        config: Config,
        disk: impl Disk,
        transport: impl Transport,
        open: impl Fn(GroupId) -> io::Result<M> + Send + Sync + 'static,
    ) -> Result<Self, NodeError> {
        Self::start_as(Start::Reopen, config, disk, transport, open).await
    }

    async fn start_as(
        start: Start,
        config: Config,
        disk: impl Disk,
        transport: impl Transport,
        open: impl Fn(GroupId) -> io::Result<M> + Send + Sync + 'static,
    ) -> Result<Self, NodeError> {
        let node = Self::spawn(start, config, disk, transport, open).await?;
        for id in node.groups().await.unwrap_or_default() {
            let group = node.group(id);
            let opened = group.submit_operation(Operation::AwaitEngine);
            // A slow engine must not keep the program from serving the other groups.
            if matches!(opened.await, Err(Error::Unavailable(_))) {
                break;
            }
        }
        if node.groups().await.is_ok() {
            return Ok(node);
        }
        let Err(error) = node.stopped().await else {
            unreachable!("only the owner of a node can shut it down");
        };
        // This releases the other reference to the error.
        drop(node);
        Err(Arc::try_unwrap(error).unwrap_or_else(|error| io::Error::other(error).into()))
    }

    async fn spawn(
        start: Start,
        config: Config,
        disk: impl Disk,
        transport: impl Transport,
        open: impl Fn(GroupId) -> io::Result<M> + Send + Sync + 'static,
    ) -> Result<Self, NodeError> {
        let ((handle, inputs), (end, ended)) = (Handle::new(&config), watch::channel(None));
        let inbox = Inbox {
            handle: handle.clone(),
            cluster: config.cluster.as_str().into(),
            describe: |bytes| Ok(Proposal::new::<M>(&validate_command::<M>(&bytes)?, bytes)),
        };
        let (report_start, started) = oneshot::channel();
        let open = move |group| check_room_for_engine().and_then(|()| open(group));
        let run = move || {
            let (disk, transport): (Arc<dyn Disk>, _) = (Arc::new(disk), Box::new(transport));
            let prepare = move || {
                let seed = getrandom::u64().map_err(io::Error::from)?;
                let host = Host::open(start, config.clone(), disk.clone(), seed, open)?;
                let runtime = Builder::new_current_thread().enable_all().build()?;
                let runtime = Arc::new(runtime);
                let event_loop = EventLoop::new(config, host, disk, transport, inbox, &runtime)?;
                Ok((event_loop, runtime))
            };
            match prepare() {
                Err(error) => drop(report_start.send(Err(error))),
                Ok((event_loop, runtime)) => {
                    drop(report_start.send(Ok(())));
                    end.send_replace(Some(event_loop.run(runtime, inputs).map_err(Arc::new)));
                }
            }
        };
        let thread = Some(
            thread::Builder::new()
                .name("raft-main".to_owned())
                .spawn(run)?,
        );
        let node = Self {
            handle,
            ended,
            thread,
            machine: PhantomData,
        };
        started.await.map_err(io::Error::other)?.map(|()| node)
    }

    /// Creates a group with these voters and their addresses, this node among them. The others
    /// join by themselves, and answer [`Error::NoGroup`] until then. Requests wait for the first
    /// election.
    ///
    /// Any member may repeat this call with the same node IDs. A node's first group waits until all
    /// its members and [peers](Config::peers) have answered, because they may know the node.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if the group exists with other members, was deleted, or has removed
    /// this node, or if the node is waiting to [join](Self::join) a cluster.
    pub async fn create_group(
        &self,
        id: GroupId,
        members: &BTreeMap<NodeId, String>,
    ) -> Result<Group<M>, Error> {
        self.create(id, members.clone(), None).await
    }

    /// Like [`create_group`](Self::create_group), but the group starts with the state in the file
    /// that [`Group::backup`] has written. Call it on one member, in a new cluster or with a new
    /// ID.
    ///
    /// # Errors
    ///
    /// Also returns [`Error::Failed`] if the file is not an intact backup, or if the state machine
    /// cannot load it. In the second case the group exists, and keeps trying until it is deleted.
    /// It also exists after [`Error::Unknown`], which means that the load has not ended in time.
    pub async fn restore_group(
        &self,
        id: GroupId,
        members: &BTreeMap<NodeId, String>,
        path: impl AsRef<Path>,
    ) -> Result<Group<M>, Error> {
        let path = path.as_ref().to_owned();
        let (disk, reserve_bytes) = self
            .handle
            .call(|it| (it.disk.clone(), it.config.reserve_bytes))
            .await?;
        let imported = self.handle.run_in_background(move || {
            let store = SnapshotStore {
                disk: disk.clone(),
                group: id,
                reserve_bytes,
            };
            let import =
                |mut file| backup::import(disk, id, getrandom::u64()?, reserve_bytes, &mut file);
            let imported = File::open(&path).and_then(import);
            let imported = Some(imported.map_err(prefix_error_with(path.display()))?);
            Ok(ImportGuard { imported, store })
        });
        let group = self
            .create(id, members.clone(), Some(imported.await?))
            .await?;
        let loaded = group.submit_operation(Operation::AwaitLoad).await;
        loaded.map(|()| group).map_err(Error::into_unknown)
    }

    async fn create(
        &self,
        id: GroupId,
        members: BTreeMap<NodeId, String>,
        backup: Option<ImportGuard>,
    ) -> Result<Group<M>, Error> {
        let create = |responder| {
            Input::Call(Box::new(move |it| {
                let token = it.register_responder(responder);
                let backup = backup.and_then(|mut guard| guard.imported.take());
                it.host.create_group(token, id, &members, backup);
            }))
        };
        self.handle.request(create).await.map(|_| self.group(id))
    }

    /// A handle to a group. Its requests fail while this node has no replica of it.
    pub fn group(&self, id: GroupId) -> Group<M> {
        Group::new(id, self.handle.clone())
    }

    /// The groups of which this node has a replica, in ascending order.
    ///
    /// # Errors
    ///
    /// If the node has stopped.
    pub async fn groups(&self) -> Result<Vec<GroupId>, Error> {
        self.handle.call(|it| it.host.groups()).await
    }

    /// Passes each leadership on to another voter, ends all requests, saves each group's state, and
    /// releases the disk and the transport.
    ///
    /// # Errors
    ///
    /// As [`stopped`](Self::stopped), or if a state cannot be saved. If a state machine hangs, the
    /// node stops without it after three [request timeouts](Config::request_timeout), or after 30
    /// while it is saving. Its thread then keeps the directory locked until the process ends.
    pub async fn shutdown(&self) -> Result<(), Arc<NodeError>> {
        let _stopped_before = self.handle.call(|it| it.host.stop()).await;
        self.stopped().await
    }

    /// Waits until the node has stopped. A service should await this concurrently with its own
    /// work, in order to notice when the node fails.
    ///
    /// # Errors
    ///
    /// Why the node has stopped by itself, such as a failed disk.
    pub async fn stopped(&self) -> Result<(), Arc<NodeError>> {
        let mut ended = self.ended.clone();
        let result = ended
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|result| result.clone());
        result.unwrap_or_else(|| Err(Arc::new(io::Error::other("the node has panicked").into())))
    }
}

/// Removes the copy of a backup that never reaches the host, because the call was cancelled.
struct ImportGuard {
    imported: Option<backup::Imported>,
    store: SnapshotStore,
}

impl Drop for ImportGuard {
    fn drop(&mut self) {
        if let Some(imported) = &self.imported {
            imported.discard(&self.store);
        }
    }
}

impl<M> Drop for Node<M> {
    fn drop(&mut self) {
        let _stopped_before = self.handle.send(Input::Abort(None));
        let _reported_by_the_hook = self.thread.take().map(thread::JoinHandle::join);
    }
}

impl<M> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}
