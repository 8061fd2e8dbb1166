//! Runs a state machine with its sessions, outside the Raft loop.

mod checkpoint;
mod entry;
mod file;
mod sessions;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use raft_log::{Entries, Entry, Index, Payload, Position, Snapshot};
use schema_codec::MessageCodec;
use serde::{Deserialize, Serialize};

use crate::codec::EncodedResult;
use crate::driver::Digest;
use crate::release::Release;
use crate::{Context, Error, GroupId, StateMachine, codec};
pub(crate) use entry::{Commands, EntryKind};
pub(crate) use file::{SnapshotStore, manifest_snapshot_file};
pub(crate) use sessions::CommandId;
use sessions::Sessions;

/// Creates the state machine of a group.
pub(crate) type Open<M> = Arc<dyn Fn(GroupId) -> io::Result<M> + Send + Sync>;
/// The result of saving a snapshot: the position of its last entry, and the data that Raft stores
/// for it.
pub(crate) type Saved = io::Result<(Position, Arc<[u8]>)>;

/// The keys of the requests in one entry, in order.
pub(crate) type Keys = smallvec::SmallVec<[u64; 2]>;

/// A type-erased [`Replica`].
pub(crate) trait Execute: Send {
    fn execute(&mut self, batch: Batch) -> Results;
    fn destroy(&mut self) -> io::Result<()>;
}

/// The work for one state machine job. The steps run in the order in which the fields are declared.
/// Requests are identified by their keys in the group.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) entries: Entries,
    pub(crate) proposals: Vec<(Index, Keys)>,
    /// Whether to hash an idle state again, to check that it still matches its last digest.
    pub(crate) recheck: bool,
    /// The key and query of each read. A read without a query only waits for its index.
    pub(crate) reads: Vec<(u64, Option<Vec<u8>>)>,
    pub(crate) save: Option<Save>,
}

#[derive(Clone, Copy)]
pub(crate) struct Save {
    /// The index of the batch's last entry. The save is skipped if the storage engine has resumed
    /// from a later checkpoint.
    pub(crate) index: Index,
    pub(crate) file_id: u64,
    /// Whether a snapshot file must be written, because a checkpoint in the engine is not enough.
    pub(crate) needs_file: bool,
}

#[derive(Default)]
pub(crate) struct Results {
    pub(crate) state: Replicated,
    pub(crate) responses: Vec<(u64, Result<EncodedResult, Error>)>,
    pub(crate) digests: Vec<Digest>,
    pub(crate) has_checked: bool,
    /// The size of the state, if a digest has measured it.
    pub(crate) state_bytes: Option<u64>,
    pub(crate) has_freed_space: bool,
    /// Finishes the snapshot without the state machine.
    pub(crate) save: Option<Box<dyn FnOnce() -> Saved + Send>>,
    pub(crate) failure: Option<Failure>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(
        "neither the snapshot nor the storage engine has an intact state: it is fetched from the \
         leader; without one, restore a backup"
    )]
    Damaged,
    #[error("this node cannot apply the log ({0}): upgrade it")]
    Outdated(String),
    #[error(
        "`apply` has failed at command {0}: {1}. If every replica fails there, make `apply` reply \
         instead, and restart"
    )]
    Apply(u64, io::Error),
    #[error("the state machine has failed: {0}")]
    Machine(#[from] io::Error),
}

/// The replicated state that belongs to neither the application nor the client sessions.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Replicated {
    pub(crate) applied: Position,
    pub(crate) agreed: Option<Release>,
    pub(crate) last_command: Index,
    pub(crate) is_deleted: bool,
    /// `Context::index` of the last command.
    pub(crate) command_index: u64,
    unix_millis: u64,
}

pub(crate) struct Replica<M: StateMachine> {
    open: Open<M>,
    store: SnapshotStore,
    replica_id: u64,
    /// A digest that was recorded before the restart, and that the replayed state must match.
    expected: Option<Digest>,
    /// The state machine, or `None` before the first batch and after a failure.
    machine: Option<M>,
    state: Replicated,
    sessions: Sessions<M::Reply>,
    replies: MessageCodec<M::Reply>,
    answers: MessageCodec<M::Answer>,
    /// The latest digest, or `None` if a command has been applied since it was taken.
    digest: Option<u64>,
}

impl<M: StateMachine> Replica<M> {
    pub(crate) fn new(
        open: Open<M>,
        store: SnapshotStore,
        replica_id: u64,
        expected: Option<Digest>,
    ) -> Self {
        Self {
            open,
            store,
            replica_id,
            expected,
            machine: None,
            state: Replicated::default(),
            sessions: Sessions::default(),
            replies: MessageCodec::default(),
            answers: MessageCodec::default(),
            digest: None,
        }
    }

    /// Runs a batch. A failure drops the state machine, because its state is then unknown.
    fn run(&mut self, batch: Batch, results: &mut Results) -> Result<(), Failure> {
        let is_open = self.machine.is_some();
        let mut machine = self
            .machine
            .take()
            .map_or_else(|| (self.open)(self.store.group), Ok)?;
        let snapshot = batch.snapshot.as_ref();
        let is_current = match is_open {
            true => snapshot.is_none(),
            false => self.resume(&machine, snapshot.map_or(0, |it| it.last().index)),
        };
        if !is_current {
            self.restore(&mut machine, snapshot)?;
        }
        let mut proposals = batch.proposals.into_iter().peekable();
        for entry in &batch.entries {
            // Skip entries that are already applied. A storage engine that has resumed from its
            // checkpoint can be ahead of the snapshot.
            if entry.at.index > self.state.applied.index && !self.state.is_deleted {
                let waiting = proposals.next_if(|(index, _)| *index == entry.at.index);
                self.apply(&mut machine, entry, &waiting.unwrap_or_default().1, results)?;
            }
        }
        if batch.recheck && self.digest.is_some() && !results.has_checked {
            results.has_checked = true;
            self.checked_digest(&machine)?;
        }
        for (key, query) in batch.reads {
            let answer = query.map_or_else(
                || Ok(Vec::new()),
                |query| answer_query(&machine, &query, &mut self.answers),
            );
            results.responses.push((key, answer.map(Into::into)));
        }
        if let Some(save) = batch
            .save
            .filter(|save| save.index == self.state.applied.index)
        {
            results.save = Some(self.save(&mut machine, save)?);
        }
        self.machine = Some(machine);
        Ok(())
    }

    fn apply(
        &mut self,
        machine: &mut M,
        entry: &Entry,
        waiting: &[u64],
        results: &mut Results,
    ) -> Result<(), Failure> {
        let (state, index) = (&mut self.state, entry.at.index);
        state.applied = entry.at;
        let Payload::Command(bytes) = &entry.payload else {
            return Ok(());
        };
        let outdated = |cause: String| Failure::Outdated(format!("entry {index}: {cause}"));
        let (kind, rest) =
            postcard::take_from_bytes(bytes).map_err(|_| outdated("unknown kind".to_owned()))?;
        match kind {
            EntryKind::Commands { unix_millis } => {
                (state.unix_millis, state.last_command) =
                    (state.unix_millis.max(unix_millis), index);
                return self.apply_commands(machine, rest, waiting, results);
            }
            EntryKind::Release(release) if release.version > M::VERSION => {
                return Err(outdated(format!(
                    "the group has version {}",
                    release.version
                )));
            }
            EntryKind::Release(release) => {
                state.agreed = Some(release.union(state.agreed.unwrap_or_default()));
            }
            EntryKind::Digest => self.take_digest(machine, results)?,
            EntryKind::Delete => state.is_deleted = true,
        }
        results.responses.extend(
            waiting
                .iter()
                .map(|key| (*key, Ok(EncodedResult::default()))),
        );
        Ok(())
    }

    fn apply_commands(
        &mut self,
        machine: &mut M,
        mut entry: &[u8],
        waiting: &[u64],
        results: &mut Results,
    ) -> Result<(), Failure> {
        let (state, mut commands, mut waiting) =
            (&mut self.state, Commands::default(), waiting.iter());
        let (index, time) = (
            state.applied.index,
            UNIX_EPOCH + Duration::from_millis(state.unix_millis),
        );
        let outdated = |cause: String| Failure::Outdated(format!("entry {index}: {cause}"));
        self.digest = None;
        results.responses.reserve(waiting.len());
        while !entry.is_empty() {
            let (id, bytes) = commands
                .read(&mut entry)
                .ok_or_else(|| outdated("unknown format".to_owned()))?;
            let reply = self
                .sessions
                .apply_once(id, (index, state.unix_millis), || {
                    let command = codec::decode(bytes).map_err(outdated)?;
                    results.has_freed_space |= M::frees_space(&command);
                    state.command_index = index.max(state.command_index + 1);
                    let context = Context::new(
                        state.command_index,
                        time,
                        state.agreed.unwrap_or_default().version,
                    );
                    catch_panic(|| machine.apply(command, &context))
                        .map_err(|error| Failure::Apply(context.index, error))
                })?;
            if let Some(key) = waiting.next() {
                let response = match reply.map(|reply| codec::encode(&mut self.replies, reply)) {
                    Some(reply) => reply.map_err(|cause| {
                        Error::Failed(format!("the command was applied, but {cause}"))
                    }),
                    None => Err(Error::Unknown("the session has expired".to_owned())),
                };
                results.responses.push((*key, response.map(Into::into)));
            }
        }

        Ok(())
    }
}

impl<M: StateMachine> Execute for Replica<M> {
    fn execute(&mut self, batch: Batch) -> Results {
        let mut results = Results::default();
        results.failure = catch_panic(|| self.run(batch, &mut results)).err();
        results.state = self.state;
        results
    }

    fn destroy(&mut self) -> io::Result<()> {
        catch_panic(|| {
            self.machine
                .take()
                .map_or_else(|| (self.open)(self.store.group), Ok)?
                .destroy()
        })?;
        self.store
            .files()
            .remove_all_except(None)
            .map_err(io::Error::other)
    }
}

fn answer_query<M: StateMachine>(
    machine: &M,
    query: &[u8],
    answers: &mut MessageCodec<M::Answer>,
) -> Result<Vec<u8>, Error> {
    let query = codec::decode(query).map_err(Error::Refused)?;
    let answer = catch_panic(|| machine.query(query));
    let answer = answer.map_err(|error| Error::Failed(format!("the query has failed: {error}")))?;
    codec::encode(answers, &answer).map_err(Error::Failed)
}

/// Turns a panic of the application into an error, so that other groups continue.
pub(crate) fn catch_panic<T, E: From<io::Error>>(
    run: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text
            .or_else(|| panic.downcast_ref().copied())
            .unwrap_or_default();
        Err(io::Error::other(format!("panic: {text}")).into())
    })
}
