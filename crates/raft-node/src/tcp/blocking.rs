//! The client for programs without `async`.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use super::Client;
use crate::{Error, GroupId, NodeId, StateMachine, Status};

/// A [`Client`] whose methods block. Any number of threads can share it, and none needs a runtime.
///
/// ```no_run
/// # use raft_node::{Client, Security, StateMachine};
/// # type Failure = Box<dyn std::error::Error>;
/// # fn vote<Votes: StateMachine<Command = String>>() -> Result<(), Failure> {
/// let client = Client::<Votes>::new("poll", ["db1:7000"], Security::from_env()?).blocking();
/// let count = client.propose(1, &"Ada".to_owned())?;
/// # Ok(()) }
/// ```
pub struct BlockingClient<M>(pub(super) Client<M>);

macro_rules! blocking {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        #[doc = concat!("Blocks on [`Client::", stringify!($name), "`].")]
        pub fn $name(&self, group: GroupId, $($argument: $type),*) -> Result<$output, Error> {
            // Inside a task, tokio would postpone the wakeup until the task yields.
            let request = tokio::task::unconstrained(self.0.$name(group, $($argument),*));
            futures_executor::block_on(request)
        }
    )*};
}

impl<M: StateMachine> BlockingClient<M> {
    blocking! {
        fn propose(command: &M::Command) -> M::Reply;
        fn propose_once(id: impl AsRef<[u8]>, command: &M::Command) -> M::Reply;
        fn query(query: &M::Query) -> M::Answer;
        fn query_leased(query: &M::Query) -> M::Answer;
        fn query_stale(query: &M::Query) -> M::Answer;
        fn wait_for(
            query: &M::Query,
            timeout: Duration,
            is_wanted: impl FnMut(&M::Answer) -> bool
        ) -> Option<M::Answer>;
        fn status() -> Status;
        fn local_status() -> Status;
        fn add_member(node: NodeId, address: &str) -> ();
        fn add_learner(node: NodeId, address: &str) -> ();
        fn remove_member(node: NodeId) -> ();
        fn move_member(from: NodeId, to: NodeId, address: &str) -> ();
        fn transfer_leadership(to: NodeId) -> ();
        fn snapshot() -> ();
        fn backup(path: impl AsRef<Path>) -> u64;
    }
}

impl<M> Clone for BlockingClient<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<M> fmt::Debug for BlockingClient<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
