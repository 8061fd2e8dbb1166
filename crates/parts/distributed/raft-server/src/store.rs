//! The state machine's storage: key-value data, client sessions and cluster metadata.
//!
//! Everything is in one `redb` database. Entries are applied in a long-lived write transaction,
//! which is committed every few seconds, atomically with the applied index. The WAL provides
//! durability in between: after a crash, the later entries are applied again.

mod apply;
mod changes;
mod checked_file;
mod registry;
mod saved_state;
mod sessions;
mod snapshot;
mod snapshot_files;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_log::{Entry, Index, NodeId, Payload, PersistentState, Position};
use raft_node::internal::{Digest, Release};
use redb::{
    CompactionError, Database, Durability, ReadableTable, TableDefinition, WriteTransaction,
};
use serde::{Deserialize, Serialize};

use crate::panics::contain;
use crate::program::{Program, Values};
use crate::protocol::{Command, Reply};
use crate::release;
use crate::state_machine::Instance;
pub(crate) use changes::ChangeTracker;
pub(crate) use checked_file::{CorruptionFlag, is_corruption};
pub(crate) use registry::ClusterIdentity;
pub(crate) use registry::MemberRegistry;
pub(crate) use snapshot::StateView;
pub(crate) use snapshot_files::{SnapshotWriter, has_command_deltas};

type BytesTable = TableDefinition<'static, &'static [u8], &'static [u8]>;

const VALUES: BytesTable = TableDefinition::new("values");
/// Maps a big-endian session ID to the state machine's last reply in that session.
const REPLIES: BytesTable = TableDefinition::new("replies");
/// The output of `StateMachine::save`, by big-endian chunk number.
const SAVED_STATE: BytesTable = TableDefinition::new("saved state");
/// Maps a session ID to the sequence number, timestamp and outcome of its last write.
const SESSIONS: TableDefinition<'_, u64, (u64, u64, u8)> = TableDefinition::new("sessions");
const ADDRESSES: TableDefinition<'_, u64, &str> = TableDefinition::new("addresses");
const APPLY_STATE: TableDefinition<'_, (), (u64, u64, u64, u64)> = TableDefinition::new("head");

/// Idle time after which a session expires, in milliseconds of log time.
pub(crate) const SESSION_MS: u64 = 3_600_000;
/// Interval between sweeps for expired sessions.
const SWEEP_MS: u64 = 60_000;

/// Session IDs skipped by disaster recovery: more than the old cluster can have issued since the
/// recovered state.
const RECOVERY_SESSION_ID_GAP: u64 = 1 << 40;

/// Why the state cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process uses the file.
    #[error("another server uses this data directory")]
    Locked,
    /// The database failed.
    #[error(transparent)]
    Redb(Box<redb::Error>),
    /// A committed entry or a snapshot has an unknown format.
    #[error("{0} cannot be read")]
    Format(&'static str),
}

impl<E: Into<redb::Error>> From<E> for StoreError {
    fn from(error: E) -> Self {
        match error.into() {
            redb::Error::DatabaseAlreadyOpen => Self::Locked,
            other => Self::Redb(Box::new(other)),
        }
    }
}

/// The last applied position, and the replicated counters as of that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ApplyState {
    term: u64,
    index: u64,
    /// Log time: the highest timestamp of any applied entry.
    clock: u64,
    /// Number of sessions opened so far.
    sessions: u64,
}

/// The state of a program `P`.
pub(crate) struct Store<P> {
    /// Must be dropped before `database`, whose destructor waits for open transactions.
    transaction: Option<Box<WriteTransaction>>,
    database: Arc<Mutex<Database>>,
    pub(crate) corruption: CorruptionFlag,
    /// The in-memory state, if `P` is a `Replicated` state machine.
    machine: Option<Box<dyn Instance>>,
    apply_state: ApplyState,
    addresses: Vec<(NodeId, String)>,
    registry: MemberRegistry,
    registry_version: u64,
    /// The release that all members support, as of the applied index.
    pub(crate) agreed: Option<Release>,
    changes: ChangeTracker,
    /// The index of the snapshot on which the next delta can be based. If `None`, changed keys are
    /// not stored.
    pub(crate) delta_start: Option<Index>,
    program: PhantomData<fn() -> P>,
}

impl<P> fmt::Debug for Store<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("apply_state", &self.apply_state)
            .finish_non_exhaustive()
    }
}

impl<P: Program> Store<P> {
    /// Opens or creates the file, and verifies its checksums.
    ///
    /// # Errors
    ///
    /// [`StoreError`], for example [`StoreError::Locked`].
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let (database, corruption) = checked_file::open(path)?;
        let mut store = Self {
            transaction: None,
            database: Arc::new(Mutex::new(database)),
            corruption,
            machine: None,
            apply_state: ApplyState::default(),
            addresses: Vec::new(),
            registry: MemberRegistry::default(),
            registry_version: 0,
            agreed: None,
            changes: ChangeTracker::default(),
            delta_start: None,
            program: PhantomData,
        };
        store.load_from_database()?;
        Ok(store)
    }

    fn load_from_database(&mut self) -> Result<(), StoreError> {
        let transaction = self.take_transaction()?;
        transaction.open_table(VALUES)?;
        transaction.open_table(SESSIONS)?;
        transaction.open_table(REPLIES)?;
        transaction.open_table(SAVED_STATE)?;
        self.load_addresses(&transaction)?;
        self.load_machine(&transaction)?;
        let apply_state = {
            let table = transaction.open_table(APPLY_STATE)?;
            table
                .get(())?
                .map_or((0, 0, 0, 0), |apply_state| apply_state.value())
        };
        self.registry = MemberRegistry::read(&transaction)?;
        let (term, index, clock, sessions) = apply_state;
        self.changes = ChangeTracker::scan(&transaction, index)?;
        self.transaction = Some(transaction);
        self.apply_state = ApplyState {
            term,
            index,
            clock,
            sessions,
        };
        Ok(())
    }

    fn load_addresses(&mut self, transaction: &WriteTransaction) -> Result<(), StoreError> {
        (self.addresses, self.agreed) = read_addresses(&transaction.open_table(ADDRESSES)?)?;
        if self.cluster_version() > P::VERSION {
            return Err(NEWER_VERSION);
        }
        Ok(())
    }

    pub(crate) fn cluster_version(&self) -> u32 {
        self.agreed.map_or(0, |agreed| agreed.version)
    }

    /// Whether any client has opened a session.
    pub(crate) fn has_had_clients(&self) -> bool {
        self.apply_state.sessions > 0
    }

    fn load_machine(&mut self, transaction: &WriteTransaction) -> Result<(), StoreError> {
        self.machine = P::STATE_MACHINE.map(|new| new());
        match &mut self.machine {
            Some(machine) => saved_state::load(&mut **machine, transaction),
            None => Ok(()),
        }
    }

    /// Moves the state out, for a background thread. Until the result is assigned back, `self`
    /// provides only the applied index, the addresses and the registry.
    pub(crate) fn take_for_background(&mut self) -> Self {
        Self {
            transaction: self.transaction.take(),
            database: self.database.clone(),
            corruption: self.corruption.clone(),
            machine: self.machine.take(),
            changes: ChangeTracker {
                summary: self.changes.summary,
                keys: self.changes.keys.take(),
            },
            addresses: self.addresses.clone(),
            registry: self.registry.clone(),
            ..*self
        }
    }

    /// Commits, and returns free pages to the file system unless a view still uses them.
    pub(crate) fn commit_and_shrink(&mut self) -> Result<(), StoreError> {
        self.commit()?;
        match self.database.lock().compact() {
            Err(CompactionError::Storage(error)) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// The size of all keys and values.
    pub(crate) fn value_bytes(&self) -> u64 {
        self.changes.summary.bytes
    }

    pub(crate) fn digest(&self) -> Digest {
        Digest {
            index: self.apply_state.index,
            values: self.changes.summary.digest,
            version: P::VERSION,
            memory: self
                .machine
                .as_ref()
                .and_then(|machine| contain(|| machine.digest()).ok()?),
        }
    }

    fn take_transaction(&mut self) -> Result<Box<WriteTransaction>, StoreError> {
        match self.transaction.take() {
            Some(transaction) => Ok(transaction),
            None => Ok(Box::new(self.database.lock().begin_write()?)),
        }
    }

    /// The last applied entry.
    pub(crate) fn applied(&self) -> Position {
        Position {
            term: self.apply_state.term,
            index: self.apply_state.index,
        }
    }

    /// Whether the entries in `boot` continue this state.
    pub(crate) fn is_continued_by(&self, boot: &PersistentState) -> bool {
        let (applied, snapshot) = (self.applied(), boot.snapshot.last());
        applied == snapshot
            || applied.index > snapshot.index
                && boot.entries.iter().any(|entry| entry.at == applied)
    }

    /// The addresses of servers.
    pub(crate) fn addresses(&self) -> &[(NodeId, String)] {
        &self.addresses
    }

    /// The current log time, in milliseconds.
    pub(crate) fn clock(&self) -> u64 {
        self.apply_state.clock
    }

    /// The cluster ID and each member's data directory ID.
    pub(crate) fn cluster_identity(&self) -> &ClusterIdentity {
        &self.registry.identity
    }

    /// Each member's data directory ID and latest incarnation.
    pub(crate) fn registry(&self) -> &MemberRegistry {
        &self.registry
    }

    /// Computes the registry as it will be once all entries in `boot` are applied.
    ///
    /// # Errors
    ///
    /// [`StoreError::Format`].
    pub(crate) fn registry_after(
        &self,
        id: NodeId,
        boot: &PersistentState,
    ) -> Result<MemberRegistry, StoreError> {
        let mut registry = self.registry.clone();
        let mut latest = boot.snapshot.membership();
        let is_unapplied = |entry: &&Entry| entry.at.index > self.apply_state.index;
        for entry in boot.entries.iter().filter(is_unapplied) {
            match &entry.payload {
                Payload::Membership(members) => {
                    registry.retain_members(members);
                    latest = members;
                }
                Payload::Command(bytes) => {
                    let mut rest = &**bytes;
                    let _clock: u64 = decode_next(&mut rest, ENTRY)?;
                    // Stop at a command that only a later release can decode. The error is reported
                    // when the entry is applied.
                    while let Ok(command) =
                        decode_next::<Command<'_, P::Operation<'_>>>(&mut rest, ENTRY)
                    {
                        if let Command::Folder { node, folder } = command {
                            registry.record(node, folder, entry.at.index);
                        }
                    }
                }
                Payload::Empty | Payload::Withheld => {}
            }
        }
        // The entry that sets the cluster ID may be uncommitted and get overwritten. Trust it only
        // if this server is the sole member, and so a quorum by itself.
        if latest.members().into_iter().ne([id]) {
            registry.identity.cluster = self.registry.identity.cluster;
        }
        Ok(registry)
    }

    /// A counter that increases when applied entries change the registry.
    pub(crate) fn registry_version(&self) -> u64 {
        self.registry_version
    }

    /// Answers a client's read, which is a key or a state machine's query.
    pub(crate) fn read(&mut self, request: &[u8]) -> Result<Reply, StoreError> {
        let transaction = self.take_transaction()?;
        let reply = {
            let values = Values {
                table: transaction.open_table(VALUES)?,
                version: self.cluster_version(),
                changes: &mut self.changes,
            };
            match &self.machine {
                None => Reply::Value(values.get(request)?),
                Some(machine) => match contain(|| machine.query(request, &values)) {
                    Ok(Ok(None)) => {
                        Reply::Refused(format!("not a query of this release of {}", P::NAME))
                    }
                    Ok(Ok(answer)) => Reply::Value(answer),
                    Ok(Err(error @ StoreError::Redb(_))) => return Err(error),
                    // `Values` returns no other errors, so the query would fail on every server.
                    Ok(Err(error)) => Reply::Refused(format!("the query failed: {error}")),
                    Err(panic) => Reply::Refused(format!("the query panicked: {panic}")),
                },
            }
        };
        self.transaction = Some(transaction);
        self.corruption.check()?;
        Ok(reply)
    }

    /// Returns a key's value as of the last applied entry.
    #[cfg(test)]
    fn value(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let transaction = self.take_transaction()?;
        let value = {
            let values = transaction.open_table(VALUES)?;
            let value = values.get(key)?;
            value.map(|value| value.value().to_vec())
        };
        self.transaction = Some(transaction);
        Ok(value)
    }

    /// Calls `visit` with each key and value, in key order.
    pub(crate) fn for_each_value(
        &mut self,
        visit: &mut impl FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        let transaction = self.take_transaction()?;
        for row in transaction.open_table(VALUES)?.iter()? {
            let (key, value) = row?;
            visit(key.value(), value.value())?;
        }
        self.transaction = Some(transaction);
        Ok(())
    }

    /// Clears the registry and the peer addresses for disaster recovery. Keeps values and sessions.
    pub(crate) fn reset_cluster_metadata(&mut self) -> Result<(), StoreError> {
        let transaction = self.take_transaction()?;
        self.registry = MemberRegistry::default();
        self.registry.write(&transaction)?;
        transaction
            .open_table(ADDRESSES)?
            .retain(|node, address| release::from_record(node, address).is_some())?;
        self.addresses.clear();
        // Skip a range of session IDs, because clients may still hold IDs from lost entries. If a
        // new session reused such an ID, the two clients' writes would be mistaken for each other's
        // retries.
        self.apply_state.sessions += RECOVERY_SESSION_ID_GAP;
        self.transaction = Some(transaction);
        Ok(())
    }

    /// Writes the state to the disk.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub(crate) fn commit(&mut self) -> Result<(), StoreError> {
        let mut transaction = self.take_transaction()?;
        if let Some(machine) = &self.machine {
            saved_state::save(&**machine, &transaction)?;
        }
        let ApplyState {
            term,
            index,
            clock,
            sessions,
        } = self.apply_state;
        transaction
            .open_table(APPLY_STATE)?
            .insert((), (term, index, clock, sessions))?;
        self.changes.commit(&transaction, index, self.delta_start)?;
        transaction.set_durability(Durability::Immediate);
        // redb's quick repair stays off. Opening after a crash then scans the file, but commits
        // take half as long.
        Ok(transaction.commit()?)
    }
}

const ENTRY: &str = "a committed entry";
const NEWER_VERSION: StoreError = StoreError::Format(
    "the cluster has agreed on a later version: upgrade this server, or its state",
);

type Addresses = Vec<(NodeId, String)>;

/// Decodes a value, and removes it from the front of `bytes`.
fn decode_next<'a, T: Deserialize<'a>>(
    bytes: &mut &'a [u8],
    subject: &'static str,
) -> Result<T, StoreError> {
    let input = *bytes;
    let decoded = contain(|| postcard::take_from_bytes(input).ok());
    let (value, rest) = decoded.ok().flatten().ok_or(StoreError::Format(subject))?;
    *bytes = rest;
    Ok(value)
}

/// Returns the addresses, and the agreed release that is stored among them.
fn read_addresses(
    table: &impl ReadableTable<u64, &'static str>,
) -> Result<(Addresses, Option<Release>), StoreError> {
    let (mut addresses, mut agreed) = (Vec::new(), None);
    for row in table.iter()? {
        let (node, address) = row?;
        match release::from_record(node.value(), address.value()) {
            None => addresses.push((node.value(), address.value().to_owned())),
            release => agreed = release,
        }
    }
    Ok((addresses, agreed))
}
