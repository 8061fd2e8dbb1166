//! Requests to a group, and their responses.

use std::fmt;

use raft_log::Index;
use schema_codec::Comparable;
use schema_codec::MessageCodec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::backup::PinnedSnapshot;
use crate::identity::ClusterId;
use crate::release::Release;
#[cfg(feature = "tokio")]
use crate::replica::validate_command;
use crate::replica::{CommandId, Visitor};
use crate::{Error, NodeId, StateMachine, codec};

/// A request to a group. Each kind of request is documented at the corresponding method of `Group`.
#[derive(Clone, Debug)]
pub struct Request(pub(crate) Operation);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Operation {
    Propose(Proposal),
    Query(#[serde(with = "serde_bytes")] Vec<u8>),
    QueryStale(#[serde(with = "serde_bytes")] Vec<u8>),
    ReadIndex,
    /// Returns a recent commit index, for `CommandId::committed_before`. The response also has
    /// the ID of a bootstrapped cluster.
    CommitIndex,
    Change(MemberChange),
    Transfer(NodeId),
    Snapshot,
    Digest,
    Release(Release),
    Delete,
    /// Returns the leader's `Status`, or else that of the replica that was asked.
    Status,
    // Nodes of 0.1.3 know only the operations above, and are sent no others.
    /// Like `ReadIndex`, but the application does not read its engine afterwards.
    Barrier,
    QueryLeased(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Waits until the replica has applied an entry after this index, or the time has passed.
    AwaitChange {
        after: Index,
        micros: u64,
    },
    /// Returns the `Status` of the replica that was asked.
    LocalStatus,
    /// Like `Snapshot`. The client's connection then keeps the file.
    Backup,
    /// Returns a part of the backup that the client's connection keeps.
    BackupPart(u64),
    /// Like `Snapshot`, but an engine's checkpoint is enough.
    Compact,
    // The following operations never leave the node.
    /// Waits until the replica has loaded its state, or has failed to.
    AwaitLoad,
    TrustLocalState,
    /// Waits until the replica has opened its engine, or has failed to.
    AwaitEngine,
    Identity,
    Tick,
    #[serde(skip)]
    #[cfg_attr(not(feature = "tokio"), expect(dead_code))]
    Visit(Visit),
}

/// Runs the application's code on the local state machine, once that has applied `index`.
#[derive(Clone)]
pub(crate) struct Visit {
    pub(crate) index: Index,
    pub(crate) visitor: Visitor,
}

impl fmt::Debug for Visit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Visit").field(&self.index).finish()
    }
}

/// These constructors mirror those of [`Request`], but use this thread's cached codecs.
#[cfg(feature = "tokio")]
impl Operation {
    pub(crate) fn propose<M: StateMachine>(command: &M::Command) -> Result<Self, Error> {
        let bytes = codec::with_cached(|it| codec::encode(it, command)).map_err(Error::Refused)?;
        validate_command::<M>(&bytes)?;
        Ok(Self::Propose(Proposal::new::<M>(command, bytes)))
    }

    pub(crate) fn query<M: StateMachine>(
        kind: fn(Vec<u8>) -> Self,
        query: &M::Query,
    ) -> Result<Self, Error> {
        codec::with_cached(|it| codec::encode(it, query))
            .map(kind)
            .map_err(Error::Refused)
    }
}

impl Operation {
    /// Gives a proposal of `command` the ID that its caller has chosen.
    pub(crate) fn named(mut self, name: &[u8], command: &impl Serialize) -> Result<Self, Error> {
        // The proposal's own bytes depend on the process, for example on its hash tables.
        let bytes = schema_codec::to_comparable_bytes_unchecked(command);
        let (Comparable::Canonical(bytes) | Comparable::Sorted(bytes)) =
            bytes.map_err(|error| Error::Refused(error.to_string()))?;
        if let Self::Propose(proposal) = &mut self {
            proposal.id = Some(CommandId::named(name, XxHash3_64::oneshot(&bytes)));
        }
        Ok(self)
    }

    /// Returns the command that only releases replies.
    pub(crate) fn release(id: CommandId) -> Self {
        Self::Propose(Proposal {
            id: Some(id),
            required: Release::default(),
            frees_space: true,
            bytes: codec::EncodedCommand::default(),
        })
    }

    pub(crate) fn is_query(&self) -> bool {
        matches!(
            self,
            Self::Query(_) | Self::QueryLeased(_) | Self::QueryStale(_)
        )
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self, Self::Propose(_) | Self::Change(_) | Self::Delete)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Proposal {
    /// The command's ID. The first node that handles the command assigns it, unless a remote client
    /// has.
    pub(crate) id: Option<CommandId>,
    pub(crate) required: Release,
    pub(crate) frees_space: bool,
    pub(crate) bytes: codec::EncodedCommand,
}

impl Proposal {
    /// Whether it has no command, and only releases replies.
    pub(crate) fn is_release(&self) -> bool {
        self.id.is_some_and(CommandId::is_release) && self.bytes.is_empty()
    }

    /// Creates the proposal for `command`, whose encoding is `bytes`.
    pub(crate) fn new<M: StateMachine>(command: &M::Command, bytes: Vec<u8>) -> Self {
        // Read the command's variant index, which postcard encodes at the start of an enum. If the
        // command type is not an enum, the node ignores the result.
        let mut start = [0; 3];
        let _too_long = postcard::to_slice(command, &mut start);
        let variants =
            postcard::from_bytes::<u16>(&start).map_or(0, |index| index.saturating_add(1));
        let required = Release {
            version: M::required_version(command),
            variants,
        };
        Self {
            id: None,
            required,
            frees_space: M::frees_space(command),
            bytes: bytes.into(),
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MemberChange {
    pub(crate) add: Option<(NodeId, String)>,
    pub(crate) as_learner: bool,
    pub(crate) remove: Option<NodeId>,
}

impl Request {
    /// Applies a command once. `M` must be the state machine of the host.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if the command is too long or cannot be encoded.
    pub fn propose<M: StateMachine>(command: &M::Command) -> Result<Self, Error> {
        let bytes = codec::encode(&mut MessageCodec::default(), command).map_err(Error::Refused)?;
        Ok(Self(Operation::Propose(Proposal::new::<M>(command, bytes))))
    }

    /// Applies a command unless one with this `id` has been applied.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose).
    pub fn propose_once<M: StateMachine>(id: &[u8], command: &M::Command) -> Result<Self, Error> {
        Self::propose::<M>(command)?.0.named(id, command).map(Self)
    }

    /// A query that relies on the leader's lease.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose).
    pub fn query_leased<M: StateMachine>(query: &M::Query) -> Result<Self, Error> {
        let bytes = codec::encode(&mut MessageCodec::default(), query).map_err(Error::Refused)?;
        Ok(Self(Operation::QueryLeased(bytes)))
    }

    /// A linearizable query.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose).
    pub fn query<M: StateMachine>(query: &M::Query) -> Result<Self, Error> {
        Ok(Self(Operation::Query(
            codec::encode(&mut MessageCodec::default(), query).map_err(Error::Refused)?,
        )))
    }

    /// A query of the local state.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose).
    pub fn query_stale<M: StateMachine>(query: &M::Query) -> Result<Self, Error> {
        Ok(Self(Operation::QueryStale(
            codec::encode(&mut MessageCodec::default(), query).map_err(Error::Refused)?,
        )))
    }

    /// Waits until the local state includes all acknowledged commands.
    pub fn read_index() -> Self {
        Self(Operation::ReadIndex)
    }

    /// Adds a voter.
    pub fn add_member(node: NodeId, address: &str) -> Self {
        Self(Operation::Change(MemberChange {
            add: Some((node, address.to_owned())),
            ..MemberChange::default()
        }))
    }

    /// Adds a member that does not vote.
    pub fn add_learner(node: NodeId, address: &str) -> Self {
        Self(Operation::Change(MemberChange {
            add: Some((node, address.to_owned())),
            as_learner: true,
            remove: None,
        }))
    }

    /// Removes a member.
    pub fn remove_member(node: NodeId) -> Self {
        Self(Operation::Change(MemberChange {
            remove: Some(node),
            ..MemberChange::default()
        }))
    }

    /// Replaces the member `from` by the voter `to`.
    pub fn move_member(from: NodeId, to: NodeId, address: &str) -> Self {
        Self(Operation::Change(MemberChange {
            add: Some((to, address.to_owned())),
            as_learner: false,
            remove: Some(from),
        }))
    }

    /// Makes a voter the leader.
    pub fn transfer_leadership(to: NodeId) -> Self {
        Self(Operation::Transfer(to))
    }

    /// Writes a snapshot of the local state, and returns it in [`Response::snapshot`].
    pub fn snapshot() -> Self {
        Self(Operation::Snapshot)
    }

    /// Declares this replica's state right, while the replicas differ and no quorum decides.
    pub fn trust_local_state() -> Self {
        Self(Operation::TrustLocalState)
    }

    /// Deletes the group on all members.
    pub fn delete() -> Self {
        Self(Operation::Delete)
    }
}

/// The result of a [`Request`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Response {
    /// The index that the answering replica had reached.
    pub index: u64,
    pub(crate) bytes: codec::EncodedResult,
    /// The result of [`Request::snapshot`].
    #[serde(skip)]
    pub snapshot: Option<Box<PinnedSnapshot>>,
}

impl Response {
    pub(crate) fn new(index: u64, bytes: codec::EncodedResult) -> Self {
        Self {
            index,
            bytes,
            snapshot: None,
        }
    }

    /// Answers `Operation::CommitIndex`. An ID that can still change would not identify a cluster.
    pub(crate) fn of_commit(index: u64, cluster: Option<ClusterId>) -> Self {
        let id = cluster.filter(|id| id.is_final());
        let bytes = id.map_or_else(Vec::new, |id| id.random.to_le_bytes().to_vec());
        Self::new(index, bytes.into())
    }

    /// Returns the ID in a response from [`of_commit`](Self::of_commit).
    #[cfg(feature = "tokio")]
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        self.bytes.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Decodes a command's reply or a query's answer.
    ///
    /// # Errors
    ///
    /// [`Error::Failed`] if it cannot be migrated to this type.
    pub fn value<T: Serialize + DeserializeOwned + 'static>(&self) -> Result<T, Error> {
        codec::decode(&self.bytes)
            .map_err(|cause| Error::Failed(format!("the request was executed, but {cause}")))
    }
}
