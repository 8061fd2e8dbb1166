//! The state machine's storage: key-value data, client sessions and cluster metadata.
//!
//! Everything is in one `redb` database. Entries are applied in a long-lived write transaction,
//! which is committed every few seconds, atomically with the applied index. The WAL provides
//! durability in between: after a crash, the later entries are applied again.

mod registry;
mod sessions;
mod snapshot;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::path::Path;

use raft_log::{Boot, Entry, NodeId, Payload, Position};
use redb::{Database, DatabaseError, Durability, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use crate::program::{Program, Values};
use crate::protocol::{Command, Effect};
pub use registry::ClusterIdentity;
pub(crate) use registry::MemberRegistry;
use sessions::ApplyContext;

/// The former name of [`ClusterIdentity`].
#[deprecated(since = "0.1.0", note = "renamed to `ClusterIdentity`")]
pub type Roll = ClusterIdentity;

const VALUES: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("values");
/// Maps a session ID to the sequence number, timestamp and outcome of its last write.
const SESSIONS: TableDefinition<'_, u64, (u64, u64, u8)> = TableDefinition::new("sessions");
const ADDRESSES: TableDefinition<'_, u64, &str> = TableDefinition::new("addresses");
const APPLY_STATE: TableDefinition<'_, (), (u64, u64, u64, u64)> = TableDefinition::new("head");

/// Idle time after which a session expires, in milliseconds of log time.
pub const SESSION_MS: u64 = 3_600_000;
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
pub struct Store<P> {
    /// Must be dropped before `database`, whose destructor waits for open transactions.
    transaction: Option<Box<WriteTransaction>>,
    database: Database,
    apply_state: ApplyState,
    addresses: Vec<(NodeId, String)>,
    registry: MemberRegistry,
    registry_version: u64,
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
    /// Opens or creates the file.
    ///
    /// # Errors
    ///
    /// [`StoreError`], for example [`StoreError::Locked`].
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let database = Database::builder()
            .set_cache_size(256 << 20)
            .create(path)
            .map_err(|error: DatabaseError| StoreError::from(error))?;
        let mut store = Self {
            transaction: None,
            database,
            apply_state: ApplyState::default(),
            addresses: Vec::new(),
            registry: MemberRegistry::default(),
            registry_version: 0,
            program: PhantomData,
        };
        store.load()?;
        Ok(store)
    }

    fn load(&mut self) -> Result<(), StoreError> {
        let transaction = self.take_transaction()?;
        transaction.open_table(VALUES)?;
        transaction.open_table(SESSIONS)?;
        let addresses = read_addresses(&transaction.open_table(ADDRESSES)?)?;
        let apply_state = {
            let table = transaction.open_table(APPLY_STATE)?;
            table
                .get(())?
                .map_or((0, 0, 0, 0), |apply_state| apply_state.value())
        };
        self.registry = MemberRegistry::read(&transaction)?;
        (self.addresses, self.transaction) = (addresses, Some(transaction));
        let (term, index, clock, sessions) = apply_state;
        self.apply_state = ApplyState {
            term,
            index,
            clock,
            sessions,
        };
        Ok(())
    }

    fn take_transaction(&mut self) -> Result<Box<WriteTransaction>, StoreError> {
        match self.transaction.take() {
            Some(transaction) => Ok(transaction),
            None => Ok(Box::new(self.database.begin_write()?)),
        }
    }

    /// The last applied entry.
    pub fn applied(&self) -> Position {
        Position {
            term: self.apply_state.term,
            index: self.apply_state.index,
        }
    }

    /// The addresses of servers.
    pub fn addresses(&self) -> &[(NodeId, String)] {
        &self.addresses
    }

    /// The current log time, in milliseconds.
    pub(crate) fn clock(&self) -> u64 {
        self.apply_state.clock
    }

    /// The cluster ID and each member's data directory ID.
    pub fn cluster_identity(&self) -> &ClusterIdentity {
        &self.registry.identity
    }

    /// The former name of [`cluster_identity`](Self::cluster_identity).
    #[deprecated(since = "0.1.0", note = "renamed to `cluster_identity`")]
    pub fn roll(&self) -> &ClusterIdentity {
        self.cluster_identity()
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
        boot: &Boot,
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
                    while !rest.is_empty() {
                        let command: Command<'_, P::Operation<'_>> = decode_next(&mut rest, ENTRY)?;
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

    /// Applies entries in order. Calls `on_result` for each command, with its entry's position and
    /// its result.
    ///
    /// # Errors
    ///
    /// [`StoreError`]. The state cannot be used after it.
    pub fn run(
        &mut self,
        entries: &[Entry],
        mut on_result: impl FnMut(Position, Effect),
    ) -> Result<(), StoreError> {
        let transaction = self.take_transaction()?;
        let mut registry_changed = false;
        let new_addresses = {
            let mut context = ApplyContext {
                values: Values(transaction.open_table(VALUES)?),
                sessions: transaction.open_table(SESSIONS)?,
                apply_state: self.apply_state,
            };
            let mut addresses = None;
            for entry in entries {
                let Position { term, index } = entry.at;
                (context.apply_state.term, context.apply_state.index) = (term, index);
                let bytes = match &entry.payload {
                    Payload::Command(bytes) => bytes,
                    Payload::Membership(members) => {
                        registry_changed |= self.registry.retain_members(members);
                        continue;
                    }
                    Payload::Empty | Payload::Withheld => continue,
                };
                let mut rest = &**bytes;
                let clock = decode_next(&mut rest, ENTRY)?;
                context.advance_clock(clock)?;
                while !rest.is_empty() {
                    let effect = match decode_next(&mut rest, ENTRY)? {
                        Command::Open => context.open_session()?,
                        Command::Run {
                            session,
                            sequence,
                            operation,
                        } => context.apply_once::<P>(session, sequence, &operation)?,
                        Command::Address { node, address } => {
                            let mut table = transaction.open_table(ADDRESSES)?;
                            table.insert(node, address)?;
                            addresses = Some(read_addresses(&table)?);
                            Effect::Done
                        }
                        Command::Folder { node, folder } => {
                            registry_changed |= self.registry.record(node, folder, index);
                            Effect::Done
                        }
                    };
                    on_result(entry.at, effect);
                }
            }
            self.apply_state = context.apply_state;
            addresses
        };
        if let Some(addresses) = new_addresses {
            self.addresses = addresses;
        }
        if registry_changed {
            self.registry_version += 1;
            self.registry.write(&transaction)?;
        }
        self.transaction = Some(transaction);
        Ok(())
    }

    /// Returns a key's value as of the last applied entry.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn value(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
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
        transaction.delete_table(ADDRESSES)?;
        transaction.open_table(ADDRESSES)?;
        self.addresses.clear();
        // Clients may hold session IDs from lost entries. If a new session reused one, the two
        // clients' writes would be mistaken for each other's retries.
        self.apply_state.sessions += RECOVERY_SESSION_ID_GAP;
        self.transaction = Some(transaction);
        Ok(())
    }

    /// Writes the state to the disk.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn commit(&mut self) -> Result<(), StoreError> {
        self.begin_commit()?()
    }

    /// Returns a function that writes the state to the disk. Until it returns, the state cannot be
    /// used.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub(crate) fn begin_commit(
        &mut self,
    ) -> Result<impl FnOnce() -> Result<(), StoreError> + Send + 'static, StoreError> {
        let mut transaction = self.take_transaction()?;
        let ApplyState {
            term,
            index,
            clock,
            sessions,
        } = self.apply_state;
        transaction
            .open_table(APPLY_STATE)?
            .insert((), (term, index, clock, sessions))?;
        transaction.set_durability(Durability::Immediate);
        // redb's quick repair stays off. Opening after a crash then scans the file, but commits
        // take half as long.
        Ok(move || Ok(transaction.commit()?))
    }
}

const ENTRY: &str = "a committed entry";

/// Decodes a value, and removes it from the front of `bytes`.
fn decode_next<'a, T: Deserialize<'a>>(
    bytes: &mut &'a [u8],
    subject: &'static str,
) -> Result<T, StoreError> {
    let decoded = postcard::take_from_bytes(bytes);
    let (value, rest) = decoded.map_err(|_| StoreError::Format(subject))?;
    *bytes = rest;
    Ok(value)
}

/// Decodes a part that snapshots of earlier releases lack.
fn decode_or_default<'a, T: Default + Deserialize<'a>>(
    bytes: &mut &'a [u8],
) -> Result<T, StoreError> {
    match bytes {
        [] => Ok(T::default()),
        _ => decode_next(bytes, "a snapshot"),
    }
}

fn read_addresses(
    table: &impl ReadableTable<u64, &'static str>,
) -> Result<Vec<(NodeId, String)>, StoreError> {
    let rows = table.iter()?.map(|row| {
        let (node, address) = row?;
        Ok((node.value(), address.value().to_owned()))
    });
    Ok(rows.collect::<Result<_, redb::StorageError>>()?)
}
