//! The [`StateMachine`] trait, which the application implements.

mod batch;

use std::io;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{SnapshotReader, SnapshotWriter};
pub(crate) use batch::{ApplyFn, BatchSource};
pub use batch::{Batch, CheckpointRecords};

/// A function that writes a frozen view of the state; see [`StateMachine::save_in_background`].
pub type SaveFn = Box<dyn FnOnce(&mut SnapshotWriter<'_>) -> io::Result<()> + Send>;

/// A function that hashes a frozen view of the state; see [`StateMachine::digest_in_background`].
pub type DigestFn = Box<dyn FnOnce() -> io::Result<u64> + Send>;

/// A function that answers queries on any thread; see [`StateMachine::concurrent_reader`].
pub type QueryFn<Query, Answer> = Box<dyn Fn(Query) -> io::Result<Answer> + Send + Sync>;

/// A [`QueryFn`] that also gets a context; see [`StateMachine::concurrent_reader_at`].
pub type QueryAtFn<Query, Answer> =
    Box<dyn Fn(Query, &Context) -> io::Result<Answer> + Send + Sync>;

/// The state of one group, in memory or in a storage engine of your choice.
///
/// Its methods run on worker threads, one at a time, and may block. A state in memory implements
/// [`apply`](Self::apply): at each start, the node calls [`clear`](Self::clear) and rebuilds the
/// state from its own snapshot and log. A database implements [`apply_batch`](Self::apply_batch)
/// and [`checkpoint_records`](Self::checkpoint_records), and continues from its own files.
/// `DiskMap` is such a database, ready for use.
///
/// # Errors
///
/// An error or a panic takes this replica out of service until a rebuild succeeds. Return errors
/// only for failures of the storage. Put all others into the reply, or wrap them with
/// [`reject`](crate::reject).
pub trait StateMachine: Send + 'static {
    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command. It is kept to answer retries, until its client has received it.
    type Reply: Serialize + DeserializeOwned + Send;
    /// A request that only reads the state.
    type Query: Serialize + DeserializeOwned;
    /// The result of a query.
    type Answer: Serialize + DeserializeOwned;

    /// The version of the replicated behaviour. Raise it when `apply`, the commands or the saved
    /// types change, and keep the old behaviour while [`Context::version`] is lower.
    const VERSION: u32 = 0;

    /// How often the leader records [`Context::elapsed`] while no commands arrive. Each tick is an
    /// entry in the log.
    ///
    /// Set this if the state has leases. Without ticks, queries see the time of the last command,
    /// and a new leader continues from that time. Leases then last longer than they should.
    const TICK: Option<Duration> = None;

    /// Applies a committed command. The result may depend only on the state and the arguments,
    /// not on clocks, random numbers or the order of a `HashMap`.
    ///
    /// Implement either this method or [`apply_batch`](Self::apply_batch).
    fn apply(&mut self, _command: Self::Command, _context: &Context) -> io::Result<Self::Reply> {
        Err(io::Error::other(
            "implement `StateMachine::apply` or `StateMachine::apply_batch`",
        ))
    }

    /// Applies a batch of committed commands in one transaction, which also stores the records that
    /// [`Batch::apply`] returns. The transaction must be committed when this method returns, but
    /// has to be durable only if [`Batch::needs_sync`] says so.
    ///
    /// Each replica forms its own batches, and a batch may be empty. A command must therefore have
    /// the same effect in any batch, and one that fails must not roll back the others.
    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()>
    where
        Self: Sized,
    {
        batch.apply_without_checkpoint(&mut |command, context| self.apply(command, context))
    }

    /// Returns the latest value of each key that [`apply_batch`](Self::apply_batch) has stored, in
    /// any order. The node then resumes from the engine at startup, and compacts its log without
    /// copying the state.
    ///
    /// The records differ between replicas, so [`digest`](Self::digest) and the values and pairs
    /// that [`save`](Self::save) writes must not include them.
    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        Ok(Vec::new())
    }

    /// Returns the free space on the engine's volume, for example from
    /// [`disk::free_bytes`](crate::disk::free_bytes). The node asks after each batch. Below
    /// [`reserve_bytes`](crate::Config::reserve_bytes), it accepts only commands that
    /// [free space](Self::frees_space).
    ///
    /// An engine on the volume of the node's log does not need this.
    fn free_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Answers a query. An error or a panic fails only this query.
    fn query(&self, query: Self::Query) -> io::Result<Self::Answer>;

    /// Answers a query that depends on the time. The node calls this method, and by default it
    /// calls [`query`](Self::query).
    fn query_at(&self, query: Self::Query, _context: &Context) -> io::Result<Self::Answer> {
        self.query(query)
    }

    /// Returns a function that answers queries in place of [`query`](Self::query), on several
    /// threads and while commands are being applied. It must see each batch that has been applied,
    /// and no part of a running one.
    ///
    /// The node waits for running queries and drops the function before it clears, reopens or
    /// destroys the state machine, and asks for a new one afterwards.
    fn concurrent_reader(&self) -> io::Result<Option<QueryFn<Self::Query, Self::Answer>>> {
        Ok(None)
    }

    /// Like [`concurrent_reader`](Self::concurrent_reader), which it calls by default, but in place
    /// of [`query_at`](Self::query_at). The state may be later than the context.
    fn concurrent_reader_at(&self) -> io::Result<Option<QueryAtFn<Self::Query, Self::Answer>>> {
        let Some(answer) = self.concurrent_reader()? else {
            return Ok(None);
        };
        Ok(Some(Box::new(move |query, _| answer(query))))
    }

    /// Writes the whole state.
    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()>;

    /// Restores the state by reading everything that [`save`](Self::save) wrote. The snapshot may
    /// come from another node or from an earlier version. The node calls [`clear`](Self::clear)
    /// first.
    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()>;

    /// Resets the state to that of a new group.
    fn clear(&mut self) -> io::Result<()>;

    /// Returns a second state machine that shares no storage with this one. The node tests each
    /// snapshot by loading it there, on another thread, and then [destroys](Self::destroy) it. A
    /// group has one at a time, and clears it first.
    ///
    /// Without this method, [fewer snapshots are tested](crate::engines#snapshots-that-load).
    fn open_scratch(&self) -> io::Result<Option<Self>>
    where
        Self: Sized,
    {
        Ok(None)
    }

    /// Frees the storage after the replica has been removed. After a crash, this may be called
    /// again.
    fn destroy(mut self) -> io::Result<()>
    where
        Self: Sized,
    {
        self.clear()
    }

    /// Returns the lowest [`VERSION`](Self::VERSION) that can apply this command. The command is
    /// refused until all members run that version. Implement this to keep accepting writes during a
    /// rolling upgrade.
    fn required_version(_command: &Self::Command) -> u32 {
        Self::VERSION
    }

    /// Whether a command only deletes. Such commands are accepted when the disk is nearly full.
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }

    /// Returns a hash of the whole state, which must be equal on all replicas of the same version.
    ///
    /// If this returns `None`, the node hashes the output of [`save`](Self::save), and commands
    /// wait in the meantime. To avoid that for a large state, maintain the wrapping sum of the
    /// hashes of all records, and return it here.
    fn digest(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Freezes the state, for example in a read transaction, so that commands need not wait for a
    /// snapshot. The returned function is called instead of [`save`](Self::save), on another
    /// thread.
    fn save_in_background(&self) -> io::Result<Option<SaveFn>> {
        Ok(None)
    }

    /// Freezes the state, for example in a read transaction, so that commands need not wait for a
    /// digest that reads all of it. The returned function runs on another thread, in place of
    /// [`digest`](Self::digest).
    ///
    /// A database with neither kind of digest is hashed through
    /// [`save_in_background`](Self::save_in_background), if it has that.
    fn digest_in_background(&self) -> io::Result<Option<DigestFn>> {
        Ok(None)
    }
}

/// The replicated context of a command, which is the same on all replicas. A query gets the latest
/// values that its replica has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Context {
    /// The command's position in the group's history. It increases with each command, even within
    /// one log entry, so it can be used as a fencing token.
    pub index: u64,
    /// The leader's wall clock when it accepted the command, in whole milliseconds. It never
    /// decreases, but can jump or stand still if a clock is wrong. Use it for timestamps, and
    /// [`elapsed`](Self::elapsed) for leases.
    pub time: SystemTime,
    /// How long the group has had a leader, by the monotonic clock of each. It never decreases, and
    /// advances by no more than the real time between the acceptance of two commands.
    pub elapsed: Duration,
    /// The term of the leader that accepted the command.
    pub term: u64,
    /// The highest [`StateMachine::VERSION`] that all members have run.
    pub version: u32,
}

impl Context {
    /// A context for the unit tests of a state machine. Its other fields are zero.
    pub fn new(index: u64, time: SystemTime, version: u32) -> Self {
        Self {
            index,
            time,
            elapsed: Duration::ZERO,
            term: 0,
            version,
        }
    }
}
