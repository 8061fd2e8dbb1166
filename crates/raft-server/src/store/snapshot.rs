//! Serializes and restores snapshots of the state machine (Raft paper, section 7).

use raft_log::{NodeId, Position};
use redb::ReadableTable;
use serde::{Deserialize, Serialize};

use super::registry::MemberRegistry;
use super::{
    ADDRESSES, ApplyState, SESSIONS, Store, StoreError, VALUES, decode_next, decode_or_default,
};
use crate::program::Program;

/// The first part of a snapshot. It is followed by the [`ClusterIdentity`](super::ClusterIdentity)
/// and the members' incarnations, which snapshots of earlier releases lack.
#[derive(Debug, Serialize, Deserialize)]
struct SnapshotData<'a> {
    apply_state: ApplyState,
    addresses: Vec<(NodeId, String)>,
    sessions: Vec<(u64, (u64, u64, u8))>,
    #[serde(borrow)]
    values: Vec<(&'a serde_bytes::Bytes, &'a serde_bytes::Bytes)>,
}

impl<P: Program> Store<P> {
    /// Writes the state to the disk, and returns a function that serializes it, for example on
    /// another thread. The state can be used meanwhile.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn snapshot(
        &mut self,
    ) -> Result<impl FnOnce() -> Result<Vec<u8>, StoreError> + Send + 'static, StoreError> {
        self.commit()?;
        self.snapshot_committed()
    }

    /// Like [`snapshot`](Self::snapshot), for a state that was just committed.
    pub(crate) fn snapshot_committed(
        &self,
    ) -> Result<impl FnOnce() -> Result<Vec<u8>, StoreError> + Send + 'static, StoreError> {
        let transaction = self.database.begin_read()?;
        let (apply_state, addresses) = (self.apply_state, self.addresses.clone());
        let MemberRegistry {
            identity,
            incarnations,
        } = self.registry.clone();
        Ok(move || {
            let sessions = transaction.open_table(SESSIONS)?;
            let sessions = sessions.iter()?.map(|row| {
                let (id, session) = row?;
                Ok((id.value(), session.value()))
            });
            let sessions = sessions.collect::<Result<_, redb::StorageError>>()?;
            let table = transaction.open_table(VALUES)?;
            let rows = table.iter()?.collect::<Result<Vec<_>, _>>()?;
            let values = rows.iter().map(|(key, value)| {
                let (key, value) = (key.value(), value.value());
                (serde_bytes::Bytes::new(key), serde_bytes::Bytes::new(value))
            });
            let snapshot = SnapshotData {
                apply_state,
                addresses,
                sessions,
                values: values.collect(),
            };
            let bytes = postcard::to_allocvec(&snapshot);
            let bytes = bytes.and_then(|bytes| postcard::to_extend(&identity, bytes));
            let bytes = bytes.and_then(|bytes| postcard::to_extend(&incarnations, bytes));
            bytes.map_err(|_| StoreError::Format("the state"))
        })
    }

    /// Replaces the state by a snapshot; an empty one is the state before the first entry.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn restore(&mut self, last: Position, bytes: &[u8]) -> Result<(), StoreError> {
        let empty = SnapshotData {
            apply_state: ApplyState::default(),
            addresses: Vec::new(),
            sessions: Vec::new(),
            values: Vec::new(),
        };
        let mut rest = bytes;
        let snapshot = match bytes {
            [] => empty,
            _ => decode_next(&mut rest, "a snapshot")?,
        };
        let registry = MemberRegistry {
            identity: decode_or_default(&mut rest)?,
            incarnations: decode_or_default(&mut rest)?,
        };
        let transaction = self.take_transaction()?;
        transaction.delete_table(VALUES)?;
        transaction.delete_table(SESSIONS)?;
        transaction.delete_table(ADDRESSES)?;
        {
            let mut values = transaction.open_table(VALUES)?;
            for (key, value) in &snapshot.values {
                values.insert(&***key, &***value)?;
            }
            let mut sessions = transaction.open_table(SESSIONS)?;
            for (id, session) in &snapshot.sessions {
                sessions.insert(id, session)?;
            }
            let mut addresses = transaction.open_table(ADDRESSES)?;
            for (node, address) in &snapshot.addresses {
                addresses.insert(node, address.as_str())?;
            }
        }
        registry.write(&transaction)?;
        self.transaction = Some(transaction);
        (self.addresses, self.registry) = (snapshot.addresses, registry);
        self.apply_state = ApplyState {
            term: last.term,
            index: last.index,
            ..snapshot.apply_state
        };
        self.commit()
    }
}
