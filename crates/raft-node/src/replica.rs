//! Runs a state machine with its sessions, outside the Raft loop.

mod applied;
mod checkpoint;
mod digest;
mod entry;
mod file;
mod load;
mod named;
mod ownership;
mod save;
mod sessions;

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use raft_log::{Entries, Entry, Index, Snapshot};
use schema_codec::MessageCodec;

use crate::activity::Activity;
use crate::codec::EncodedResult;
use crate::driver::Digest;
use crate::shared_log::GroupMeta;
use crate::{Batch, Context, Error, GroupId, StateMachine, codec};
use applied::{Applied, EntryBatch, Proposals};
pub(crate) use applied::{CLOCK_TERMS_FROM, Replicated};
pub(crate) use digest::DigestJob;
pub(crate) use entry::{Commands, EntryKind};
pub(crate) use file::{SnapshotStore, manifest_snapshot_file};
pub(crate) use save::{Save, Saved, write_first_snapshot};
pub(crate) use sessions::CommandId;

/// Creates the state machine of a group.
pub(crate) type Open<M> = Arc<dyn Fn(GroupId) -> io::Result<M> + Send + Sync>;
/// Answers an encoded query beside the running commands.
pub(crate) type Reader = Arc<dyn Fn(&[u8], &Context) -> Result<Vec<u8>, Error> + Send + Sync>;
/// The application's own code, which reads the state machine.
pub(crate) type Visitor = Arc<dyn Fn(&dyn Any) + Send + Sync>;
/// The keys of the requests in one entry, in order.
pub(crate) type Keys = smallvec::SmallVec<u64, 2>;
/// The key and query of a read. A read without a query only waits for its index.
pub(crate) type Read = (u64, Option<Vec<u8>>);

/// A type-erased [`Replica`].
pub(crate) trait Execute: Send {
    fn execute(&mut self, task: Task) -> Results;
    fn destroy(&mut self) -> io::Result<()>;
}

/// The work for one state machine job. The steps run in the order in which the fields are declared.
/// Requests are identified by their keys in the group.
#[derive(Default)]
pub(crate) struct Task {
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) entries: Entries,
    pub(crate) proposals: Vec<(Index, Keys)>,
    /// Whether to hash an idle state again, to check that it still matches its last digest.
    pub(crate) recheck: bool,
    pub(crate) reads: Vec<Read>,
    pub(crate) visits: Vec<(u64, Visitor)>,
    pub(crate) save: Option<Save>,
    /// Whether to name the oldest cached replies in `Results::releases`.
    pub(crate) sheds_replies: bool,
}

#[derive(Default)]
pub(crate) struct Results {
    pub(crate) state: Replicated,
    pub(crate) responses: Vec<(u64, Result<EncodedResult, Error>)>,
    /// The state machine's concurrent reader, if it has just been loaded and has one.
    pub(crate) reader: Option<Reader>,
    /// The reads that are left to the concurrent reader.
    pub(crate) reads: Vec<Read>,
    pub(crate) digests: Vec<Digest>,
    pub(crate) digest_job: Option<DigestJob>,
    pub(crate) has_checked: bool,
    /// Whether the engine has just resumed a state that a quorum has shared before the restart.
    pub(crate) is_verified: bool,
    /// The free space on the engine's volume.
    pub(crate) free_bytes: u64,
    /// The size of the cached replies.
    pub(crate) reply_bytes: u64,
    pub(crate) releases: Vec<CommandId>,
    /// Whether the state machine is known to keep its state in its own files.
    pub(crate) is_database: bool,
    /// The size of the state, if a digest has measured it.
    pub(crate) state_bytes: Option<u64>,
    pub(crate) has_freed_space: bool,
    /// Finishes the snapshot without the state machine.
    pub(crate) save: Option<Box<dyn FnOnce() -> Saved + Send>>,
    /// Whether the snapshot is a file that no state machine loads before it counts.
    pub(crate) is_untested: bool,
    pub(crate) failure: Option<Failure>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(
        "neither the snapshot nor the storage engine has an intact state: it is fetched from the \
         leader; without one, restore a backup"
    )]
    Damaged,
    #[error(
        "the storage engine has lost commands that it was told to sync: its state is fetched from \
         the leader; without one, restore a backup"
    )]
    Behind,
    #[error("the storage engine was not written with this log")]
    Foreign,
    #[error(
        "a later version has written the storage engine's state: upgrade this node, unless a \
         leader of this version replaces the state"
    )]
    Downgraded,
    #[error("the storage engine cannot be read, and is tried again: {0}")]
    Unreadable(io::Error),
    #[error("this node cannot apply the log ({0}): upgrade it")]
    Outdated(String),
    #[error(
        "`apply` has failed at command {0}: {1}. Repair the storage if that has failed. If the \
         command is at fault, make `apply` reply or `reject` it instead, and restart"
    )]
    Apply(u64, io::Error),
    #[error("the storage engine's volume is full ({0}): free some space")]
    Full(io::Error),
    #[error("the state machine has failed: {0}")]
    Machine(#[from] io::Error),
}

impl Failure {
    fn of_command(index: u64, error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull => Self::Full(error),
            _ => Self::Apply(index, error),
        }
    }

    fn mismatch(message: &str) -> Self {
        io::Error::other(message).into()
    }
}

/// Where a replica's state has last come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A snapshot, or the empty state.
    Snapshot,
    Engine,
    EngineOfEarlierVersion,
}

pub(crate) struct Replica<M: StateMachine> {
    open: Open<M>,
    store: SnapshotStore,
    /// A digest that was recorded before the restart, and that the replayed state must match.
    expected: Option<Digest>,
    /// As `GroupMeta::predecessor`.
    predecessor: Option<u64>,
    origin: Origin,
    /// This field precedes `machine`, so that it is dropped first.
    reader: Option<Reader>,
    /// The state machine, or `None` before the first task and after a failure.
    machine: Option<M>,
    applied: Applied<M>,
    answers: MessageCodec<M::Answer>,
    /// Whether the engine has shown that it returns the records which it gets.
    stores_records: bool,
}

impl<M: StateMachine> Replica<M> {
    pub(crate) fn new(
        open: Open<M>,
        store: SnapshotStore,
        meta: &GroupMeta,
        activity: Activity,
    ) -> Self {
        Self {
            open,
            store,
            expected: meta.verified,
            predecessor: meta.predecessor,
            origin: Origin::Snapshot,
            reader: None,
            machine: None,
            applied: Applied::new(meta.replica_id, activity),
            answers: MessageCodec::default(),
            stores_records: false,
        }
    }

    /// Runs a task. A failure drops the state machine, because its state is then unknown.
    fn run(&mut self, task: Task, results: &mut Results) -> Result<(), Failure> {
        let snapshot = task.snapshot.as_ref();
        let is_loading = self.machine.is_none() || snapshot.is_some();
        let mut machine = match self.machine.take() {
            None => self.open_machine(snapshot)?,
            Some(mut machine) if is_loading => {
                self.restore(&mut machine, snapshot)?;
                machine
            }
            Some(machine) => machine,
        };
        self.apply(&mut machine, &task.entries, task.proposals, results)?;
        results.is_database = self.applied.takes_batches;
        results.is_verified = is_loading && self.resumes_verified_state();
        if task.recheck && self.applied.digest.is_some() && !results.has_checked {
            results.has_checked = true;
            self.begin_digest(&machine, false)?;
        }
        match self.reader {
            Some(_) => results.reads = task.reads,
            None => self.answer(&machine, task.reads, results),
        }
        self.visit(&machine, task.visits, results);
        let index = self.applied.state.applied.index;
        if let Some(save) = task.save.filter(|save| save.index == index) {
            machine = self.save(machine, save, results)?;
        }
        if is_loading {
            results.reader = self.reader.clone();
        }
        if task.sheds_replies {
            results.releases = self.applied.sessions.oldest_releases();
        }
        results.free_bytes = machine.free_bytes();
        self.machine = Some(machine);
        Ok(())
    }

    /// Prepares a state machine that has just got its state.
    fn begin_service(&mut self, machine: &mut M) -> Result<(), Failure> {
        self.commit_checkpoint(machine, false)?;
        self.reader = machine.concurrent_reader_at()?.map(|answer| {
            let read = move |query: &[u8], context: &Context| {
                let answers = &mut MessageCodec::default();
                answer_query::<M>(|it| answer(it, context), query, answers)
            };
            Arc::new(read) as Reader
        });
        Ok(())
    }

    fn apply(
        &mut self,
        machine: &mut M,
        entries: &[Entry],
        proposals: Vec<(Index, Keys)>,
        results: &mut Results,
    ) -> Result<(), Failure> {
        // Skip entries that are already applied. A storage engine that has resumed from its
        // checkpoint can be ahead of the snapshot.
        let applied = self.applied.state.applied.index;
        let entries = &entries[entries.partition_point(|entry| entry.at.index <= applied)..];
        let proposals = &mut proposals.into_iter().peekable();
        // A digest reads the committed state, so its entry ends a batch.
        let is_digest = |entry: &Entry| EntryKind::Digest.is_kind_of(entry);
        let latest_digest = entries.iter().rfind(|it| is_digest(it)).map(|it| it.at);
        for batch in entries.split_inclusive(is_digest) {
            self.commit(machine, batch, proposals, false, results)?;
            if let Some(last) = batch.last().filter(|it| is_digest(it))
                && !self.applied.state.is_deleted
                && self.needs_digest_at(last.at.index, Some(last.at) == latest_digest)
            {
                self.take_digest(machine, results)?;
            }
        }
        Ok(())
    }

    /// Runs an empty batch, which only stores the checkpoint's records.
    fn commit_checkpoint(&mut self, machine: &mut M, needs_sync: bool) -> Result<(), Failure> {
        let proposals = &mut Vec::new().into_iter().peekable();
        self.commit(machine, &[], proposals, needs_sync, &mut Results::default())
    }

    fn commit(
        &mut self,
        machine: &mut M,
        entries: &[Entry],
        proposals: &mut Proposals,
        needs_sync: bool,
        results: &mut Results,
    ) -> Result<(), Failure> {
        let mut batch = EntryBatch {
            applied: &mut self.applied,
            entries,
            proposals,
            results,
            outcome: None,
        };
        let returned = machine.apply_batch(Batch::new(&mut batch, needs_sync));
        match (batch.outcome, returned) {
            (Some(Err(failure)), _) => Err(failure),
            (_, Err(error)) => Err(error.into()),
            (Some(Ok(())), Ok(())) => Ok(()),
            (None, Ok(())) => Err(Failure::mismatch("`apply_batch` must call `Batch::apply`")),
        }
    }

    fn answer(&mut self, machine: &M, reads: Vec<Read>, results: &mut Results) {
        for (key, query) in reads {
            self.applied.activity.step();
            let ask = |query| machine.query_at(query, &self.applied.state.context());
            let answer = query.map_or_else(
                || Ok(Vec::new()),
                |query| answer_query::<M>(ask, &query, &mut self.answers),
            );
            results.responses.push((key, answer.map(Into::into)));
        }
    }

    fn visit(&self, machine: &M, visits: Vec<(u64, Visitor)>, results: &mut Results) {
        for (key, visitor) in visits {
            self.applied.activity.step();
            let result = catch_panic(|| {
                visitor(machine);
                Ok(EncodedResult::default())
            });
            let fail = |panic: io::Error| Error::Failed(format!("the read has failed: {panic}"));
            results.responses.push((key, result.map_err(fail)));
        }
    }
}

impl<M: StateMachine> Execute for Replica<M> {
    fn execute(&mut self, task: Task) -> Results {
        self.applied.activity.step();
        let mut results = Results::default();
        results.failure = catch_panic(|| self.run(task, &mut results)).err();
        if results.failure.is_some() {
            self.reader = None;
            results.digest_job = None;
        }
        results.reply_bytes = self.applied.sessions.reply_bytes;
        results.state = self.applied.state;
        results
    }

    fn destroy(&mut self) -> io::Result<()> {
        self.reader = None;
        catch_panic(|| self.destroy_machine())
    }
}

fn answer_query<M: StateMachine>(
    answer: impl FnOnce(M::Query) -> io::Result<M::Answer>,
    query: &[u8],
    answers: &mut MessageCodec<M::Answer>,
) -> Result<Vec<u8>, Error> {
    // The application's `Deserialize` and `Serialize` can panic as well.
    let result = catch_panic(|| match codec::decode(query) {
        Ok(query) => Ok(codec::encode(answers, &answer(query)?).map_err(Error::Failed)),
        Err(cause) => Ok(Err(Error::Refused(cause))),
    });
    result.unwrap_or_else(|error: io::Error| {
        Err(Error::Failed(format!("the query has failed: {error}")))
    })
}

/// Decodes a command as every replica will, because one that cannot be decoded would stop them all.
pub(crate) fn validate_command<M: StateMachine>(bytes: &[u8]) -> Result<M::Command, Error> {
    let decoded = catch_panic(|| codec::decode(bytes).map_err(io::Error::other));
    decoded.map_err(|error| Error::Refused(error.to_string()))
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
