//! The application's handle to a group.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use tokio::sync::watch;

use super::event_loop::{Handle, Input};
use super::wait_for;
use crate::host::request::{Operation, Visit};
use crate::host::{Request, Response};
use crate::{Error, GroupId, Leadership, NodeId, StateMachine, Status};

/// A cheap handle to a node's replica of a group.
///
/// Each method works on any member: the node forwards the request to the leader, and repeats it
/// after an election. Concurrent requests have no order. Dropping a future does not cancel its
/// request.
///
/// # Errors
///
/// A request fails once it has made no progress for
/// [`request_timeout`](crate::Config::request_timeout), or 30 times as long while it waits for a
/// running snapshot. [`Error`] tells whether it may have had an effect.
pub struct Group<M> {
    id: GroupId,
    handle: Handle,
    machine: PhantomData<fn() -> M>,
}

impl<M> Group<M> {
    pub(super) fn new(id: GroupId, handle: Handle) -> Self {
        Self {
            id,
            handle,
            machine: PhantomData,
        }
    }
}

impl<M: StateMachine> Group<M> {
    /// The group's ID.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Applies a command exactly once, and returns its reply. It is then durable on a quorum.
    pub async fn propose(&self, command: &M::Command) -> Result<M::Reply, Error> {
        self.submit(Request(Operation::propose::<M>(command)?))
            .await?
            .value()
    }

    /// Applies a command unless the group has applied one with this `id`, from any process. So you
    /// can repeat the call after any error, or after a crash of your own. A repetition gets the
    /// first reply while that is kept, and [`Error::AlreadyApplied`] later. Another command
    /// with a used ID is not applied, and gets [`Error::Failed`].
    ///
    /// A group remembers its latest million IDs. It refuses new ones rather than forget one within
    /// ten minutes.
    pub async fn propose_once(
        &self,
        id: impl AsRef<[u8]>,
        command: &M::Command,
    ) -> Result<M::Reply, Error> {
        let operation = Operation::propose::<M>(command)?.named(id.as_ref(), command)?;
        self.submit(Request(operation)).await?.value()
    }

    /// A linearizable query: it sees all commands that were acknowledged before the call. A
    /// follower answers from its own state, unless it lags.
    pub async fn query(&self, query: &M::Query) -> Result<M::Answer, Error> {
        self.submit(Request(Operation::query::<M>(Operation::Query, query)?))
            .await?
            .value()
    }

    /// Like [`query`](Self::query), but the leader answers without asking a quorum while it has a
    /// lease. This needs [`lease_reads`](crate::Config::lease_reads) on all voters, and is an
    /// ordinary query otherwise. It may be stale if the rates of the nodes' clocks differ by more
    /// than 5 %, as when a virtual machine is paused with its clock.
    pub async fn query_leased(&self, query: &M::Query) -> Result<M::Answer, Error> {
        let operation = Operation::query::<M>(Operation::QueryLeased, query)?;
        self.submit(Request(operation)).await?.value()
    }

    /// Repeats a [`query`](Self::query) after each applied batch or tick, until `is_wanted` accepts
    /// the answer. A state that lasts only briefly may be missed.
    ///
    /// Returns `None` after `timeout`. If the group does not answer, this fails a second later.
    pub async fn wait_for(
        &self,
        query: &M::Query,
        timeout: Duration,
        is_wanted: impl FnMut(&M::Answer) -> bool,
    ) -> Result<Option<M::Answer>, Error> {
        let query = Operation::query::<M>(Operation::Query, query)?;
        wait_for::<M, _>(query, timeout, is_wanted, |it| self.submit(Request(it))).await
    }

    /// Queries the local state without contacting a quorum. The answer can be arbitrarily stale,
    /// and after a restart it can be older than an earlier answer.
    pub async fn query_stale(&self, query: &M::Query) -> Result<M::Answer, Error> {
        self.submit(Request::query_stale::<M>(query)?)
            .await?
            .value()
    }

    /// Waits until the local state machine has applied all commands that were acknowledged before
    /// the call, and its engine has committed them.
    ///
    /// The node may begin to [clear](StateMachine::clear) and reload the state right afterwards. To
    /// read the engine yourself, use [`read_engine`](Self::read_engine).
    pub async fn read_index(&self) -> Result<(), Error> {
        self.submit(Request::read_index()).await.map(drop)
    }

    /// A linearizable read of the local state machine. `read` runs on a worker thread between two
    /// batches, so commands wait for it. It runs again if the replica fails meanwhile.
    ///
    /// The program needs no handle of its own to the engine, which would keep the node from
    /// reopening it after a failure. For the same reason, do not keep what `read` returns for long
    /// if it is such a handle, for example a read transaction.
    pub async fn read_engine<T: Send + 'static>(
        &self,
        read: impl Fn(&M) -> T + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let (sender, values) = mpsc::channel();
        let visitor = Arc::new(move |machine: &dyn Any| {
            let machine = machine.downcast_ref().expect("a node has one type of them");
            let _caller_has_gone = sender.send(read(machine));
        });
        let index = self.submit(Request(Operation::Barrier)).await?.index;
        self.submit_operation(Operation::Visit(Visit { index, visitor }))
            .await?;
        let value = values.try_iter().last();
        Ok(value.expect("a visit succeeds only after its function has returned"))
    }

    /// Adds the running node `node` as a voter, or promotes it if it is a learner. The node does
    /// not need to know the group. It becomes a voter once it has loaded the state, and its digest
    /// equals the leader's. After an error, the node may remain a learner.
    pub async fn add_member(&self, node: NodeId, address: &str) -> Result<(), Error> {
        self.submit(Request::add_member(node, address))
            .await
            .map(drop)
    }

    /// Adds a member that serves requests but does not vote, or demotes a voter.
    pub async fn add_learner(&self, node: NodeId, address: &str) -> Result<(), Error> {
        self.submit(Request::add_learner(node, address))
            .await
            .map(drop)
    }

    /// Removes `node` from the group, once a quorum of the other voters has shown a usable state.
    /// If `node` is down or has an outage, one usable voter is enough. It may also be the leader.
    /// It [destroys](StateMachine::destroy) its replica once it learns of the removal.
    pub async fn remove_member(&self, node: NodeId) -> Result<(), Error> {
        self.submit(Request::remove_member(node)).await.map(drop)
    }

    /// Adds `to` as a voter, and removes `from` once `to` has a usable state. To change only a
    /// node's address, restart the node with the new address instead.
    pub async fn move_member(&self, from: NodeId, to: NodeId, address: &str) -> Result<(), Error> {
        self.submit(Request::move_member(from, to, address))
            .await
            .map(drop)
    }

    /// Makes a voter the leader.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), Error> {
        self.submit(Request::transfer_leadership(to))
            .await
            .map(drop)
    }

    /// Declares this replica's state right, and makes it the leader. Use this when the replicas'
    /// states differ and no quorum can decide, so that the group refuses requests. The replicas
    /// that contradict this one then count as diverged, and you replace them.
    ///
    /// A quorum of equal states outweighs this decision. Remove a voter that is down, or it may
    /// reverse the decision when it returns.
    pub async fn trust_local_state(&self) -> Result<(), Error> {
        self.submit(Request::trust_local_state()).await.map(drop)
    }

    /// Compacts this replica's log now. An engine that commits each batch is only synced.
    pub async fn snapshot(&self) -> Result<(), Error> {
        self.submit_operation(Operation::Compact).await
    }

    /// Writes the state to a file for [`restore_group`](crate::Node::restore_group), with all
    /// commands that were acknowledged before the call. An existing file is replaced atomically.
    /// The node first [tests that the state loads](crate::engines#snapshots-that-load).
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path.as_ref().to_owned();
        self.submit_operation(Operation::Barrier).await?;
        let snapshot = self.submit(Request::snapshot()).await?.snapshot;
        let snapshot =
            snapshot.ok_or_else(|| Error::Failed("the node has no snapshot".to_owned()))?;
        let write = move || snapshot.write_backup_file(&path);
        self.handle.run_in_background(write).await
    }

    /// Deletes the group. Each member destroys its replica. A stopped member does so when it
    /// restarts. The ID cannot be used again.
    pub async fn delete(&self) -> Result<(), Error> {
        self.submit(Request::delete()).await.map(drop)
    }

    /// Watches the group's leader. The channel closes when the node stops.
    pub async fn leadership(&self) -> Result<watch::Receiver<Leadership>, Error> {
        let id = self.id;
        self.handle.call(move |it| it.watch(id)).await
    }

    /// The state of this replica.
    pub async fn status(&self) -> Result<Status, Error> {
        let id = self.id;
        self.handle
            .call(move |it| it.host.status(id))
            .await?
            .ok_or(Error::NoGroup(id))
    }

    pub(super) async fn submit_operation(&self, operation: Operation) -> Result<(), Error> {
        self.submit(Request(operation)).await.map(drop)
    }

    async fn submit(&self, request: Request) -> Result<Response, Error> {
        self.handle
            .request(|responder| Input::Request(self.id, request, responder))
            .await
    }
}

impl<M> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self::new(self.id, self.handle.clone())
    }
}

impl<M> fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Group").field(&self.id).finish()
    }
}
