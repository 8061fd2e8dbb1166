//! Streams the whole state to and from a snapshot (Raft paper, section 7).
//!
//! The format is a sequence of postcard values: apply state, addresses, sessions, values, cluster
//! identity, incarnations, replies and saved state. An old snapshot has only some of the last four.
//!
//! A delta is `DELTA_HEADER` and the same sequence, but of the values it has only those that
//! changed: each as a key, a flag, and the value unless it was removed.

use std::io::{self, BufRead, Read, Write};

use raft_log::{Index, NodeId, Position};
use redb::{ReadTransaction, ReadableTable, ReadableTableMetadata, WriteTransaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::changes::{CHANGED_KEYS, ChangeTracker, changed_keys};
use super::registry::MemberRegistry;
use super::{
    ADDRESSES, ApplyState, BytesTable, REPLIES, SAVED_STATE, SESSIONS, Store, StoreError, VALUES,
    decode_next,
};
use crate::program::{Program, Values};
use crate::release::{self, RECORD_NODE};

pub(super) const MALFORMED: StoreError = StoreError::Format("a snapshot");
/// The header of a version 2 delta. Version 1 deltas hold commands and have no header; they start
/// with the nonzero length of an entry.
pub(super) const DELTA_HEADER: &[u8] = b"\0DELTA\x02";

/// Whether a stream has all values, or only the changed ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    Base,
    Delta,
}

/// A committed state, which later entries do not change.
#[derive(Debug)]
pub(crate) struct StateView {
    transaction: ReadTransaction,
    apply_state: ApplyState,
    addresses: Vec<(NodeId, String)>,
    registry: MemberRegistry,
}

impl StateView {
    pub(crate) fn write(&self, output: &mut dyn Write) -> Result<(), StoreError> {
        self.write_sections_before_values(output)?;
        self.write_table(VALUES, output)?;
        self.write_sections_after_values(output)
    }

    /// Returns the encoded keys that changed after entry `index`, for `write_delta`. Returns `None`
    /// if the changes are not known.
    pub(crate) fn keys_changed_after(&self, index: Index) -> Result<Option<Vec<u8>>, StoreError> {
        changed_keys(&self.transaction, index, self.apply_state.index)
    }

    pub(crate) fn write_delta(
        &self,
        mut encoded_keys: &[u8],
        output: &mut dyn Write,
    ) -> Result<(), StoreError> {
        let mut keys: Vec<&[u8]> = Vec::new();
        while !encoded_keys.is_empty() {
            keys.push(decode_next(&mut encoded_keys, "a changed key")?);
        }
        keys.sort_unstable();
        keys.dedup();
        output.write_all(DELTA_HEADER)?;
        self.write_sections_before_values(output)?;
        write_length(keys.len() as u64, output)?;
        let values = self.transaction.open_table(VALUES)?;
        for key in keys {
            let value = values.get(key)?;
            write_bytes(key, output)?;
            output.write_all(&[u8::from(value.is_some())])?;
            if let Some(value) = value {
                write_bytes(value.value(), output)?;
            }
        }
        self.write_sections_after_values(output)
    }

    fn write_sections_before_values(&self, output: &mut dyn Write) -> Result<(), StoreError> {
        write_value(&(self.apply_state, &self.addresses), output)?;
        let sessions = self.transaction.open_table(SESSIONS)?;
        write_length(sessions.len()?, output)?;
        for row in sessions.iter()? {
            let (id, session) = row?;
            write_value(&(id.value(), session.value()), output)?;
        }
        Ok(())
    }

    fn write_sections_after_values(&self, output: &mut dyn Write) -> Result<(), StoreError> {
        write_value(&self.registry.identity, output)?;
        write_value(&self.registry.incarnations, output)?;
        self.write_table(REPLIES, output)?;
        self.write_table(SAVED_STATE, output)
    }

    fn write_table(&self, table: BytesTable, output: &mut dyn Write) -> Result<(), StoreError> {
        let table = self.transaction.open_table(table)?;
        write_length(table.len()?, output)?;
        for row in table.iter()? {
            let (key, value) = row?;
            write_bytes(key.value(), output)?;
            write_bytes(value.value(), output)?;
        }
        Ok(())
    }
}

impl<P: Program> Store<P> {
    /// Commits the state to disk, and returns a function that serializes the committed state to a
    /// byte vector. The function may run on another thread while the store remains in use.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    #[cfg(test)]
    pub(crate) fn snapshot(
        &mut self,
    ) -> Result<impl FnOnce() -> Result<Vec<u8>, StoreError> + Send + 'static, StoreError> {
        self.commit()?;
        let view = self.view()?;
        Ok(move || {
            let mut bytes = Vec::new();
            view.write(&mut bytes)?;
            Ok(bytes)
        })
    }

    /// Returns a view of the state, which must have just been committed.
    pub(crate) fn view(&self) -> Result<StateView, StoreError> {
        let record = self
            .agreed
            .map(|agreed| (RECORD_NODE, release::to_record(agreed)));
        Ok(StateView {
            transaction: self.database.lock().begin_read()?,
            apply_state: self.apply_state,
            addresses: self.addresses.iter().cloned().chain(record).collect(),
            registry: self.registry.clone(),
        })
    }

    /// Replaces the state by the output of [`snapshot`](Self::snapshot). Empty input stands for the
    /// state before the first entry.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub(crate) fn restore(&mut self, last: Position, mut bytes: &[u8]) -> Result<(), StoreError> {
        // Commit first: a malformed snapshot aborts the transaction, which must not discard applied
        // entries.
        self.commit()?;
        self.read_state(last, Extent::Base, &mut bytes)?;
        self.commit()
    }

    /// Replaces or updates the state, without a commit.
    pub(super) fn read_state(
        &mut self,
        last: Position,
        extent: Extent,
        input: &mut dyn BufRead,
    ) -> Result<(), StoreError> {
        let transaction = self.take_transaction()?;
        let mut changes = ChangeTracker::default();
        match extent {
            Extent::Base => {
                transaction.delete_table(VALUES)?;
            }
            Extent::Delta => changes.summary = self.changes.summary,
        }
        transaction.delete_table(CHANGED_KEYS)?;
        let (apply_state, registry) = read_tables(&transaction, extent, &mut changes, input)?;
        self.load_addresses(&transaction)?;
        self.load_machine(&transaction)?;
        self.changes = changes;
        (self.transaction, self.registry) = (Some(transaction), registry);
        self.apply_state = ApplyState {
            term: last.term,
            index: last.index,
            ..apply_state
        };
        Ok(())
    }
}

fn read_tables(
    transaction: &WriteTransaction,
    extent: Extent,
    changes: &mut ChangeTracker,
    input: &mut dyn BufRead,
) -> Result<(ApplyState, MemberRegistry), StoreError> {
    transaction.delete_table(ADDRESSES)?;
    transaction.delete_table(SESSIONS)?;
    let mut addresses = transaction.open_table(ADDRESSES)?;
    let mut sessions = transaction.open_table(SESSIONS)?;
    let (mut apply_state, mut rows) = (ApplyState::default(), 0);
    if !input.fill_buf()?.is_empty() {
        apply_state = read_value(input)?;
        let mut address = Vec::new();
        for _ in 0..read_value::<u64>(input)? {
            let node: NodeId = read_value(input)?;
            read_bytes(input, &mut address)?;
            addresses.insert(node, str::from_utf8(&address).map_err(|_| MALFORMED)?)?;
        }
        for _ in 0..read_value::<u64>(input)? {
            let (id, session): (u64, (u64, u64, u8)) = read_value(input)?;
            sessions.insert(id, session)?;
        }
        rows = read_value::<u64>(input)?;
    }
    let mut values = Values {
        table: transaction.open_table(VALUES)?,
        changes,
        version: 0,
    };
    let (mut key, mut value) = (Vec::new(), Vec::new());
    for _ in 0..rows {
        read_bytes(input, &mut key)?;
        if extent == Extent::Base || read_value(input)? {
            read_bytes(input, &mut value)?;
            values.insert(&key, &value)?;
        } else {
            values.remove(&key)?;
        }
    }
    let registry = MemberRegistry {
        identity: read_or_default(input)?,
        incarnations: read_or_default(input)?,
    };
    registry.write(transaction)?;
    read_table(transaction, REPLIES, read_or_default(input)?, input)?;
    read_table(transaction, SAVED_STATE, read_or_default(input)?, input)?;
    Ok((apply_state, registry))
}

fn read_table(
    transaction: &WriteTransaction,
    table: BytesTable,
    rows: u64,
    input: &mut dyn BufRead,
) -> Result<(), StoreError> {
    transaction.delete_table(table)?;
    let mut table = transaction.open_table(table)?;
    let (mut key, mut value) = (Vec::new(), Vec::new());
    for _ in 0..rows {
        read_bytes(input, &mut key)?;
        read_bytes(input, &mut value)?;
        table.insert(key.as_slice(), value.as_slice())?;
    }
    Ok(())
}

/// Writes a value in postcard's encoding. The value is encoded in memory first, because postcard
/// would hide the cause of an I/O error.
fn write_value(value: &impl Serialize, output: &mut dyn Write) -> Result<(), StoreError> {
    Ok(output.write_all(&postcard::to_vec(value).map_err(|_| MALFORMED)?)?)
}

fn write_length(length: u64, output: &mut dyn Write) -> Result<(), StoreError> {
    Ok(output.write_all(postcard::to_slice(&length, &mut [0; 10]).map_err(|_| MALFORMED)?)?)
}

fn write_bytes(bytes: &[u8], output: &mut dyn Write) -> Result<(), StoreError> {
    write_length(bytes.len() as u64, output)?;
    Ok(output.write_all(bytes)?)
}

/// Reads a postcard-encoded value. The value must not contain strings or floats, because postcard
/// borrows those from its input.
fn read_value<T: DeserializeOwned>(input: &mut dyn BufRead) -> Result<T, StoreError> {
    let mut decoder = postcard::Deserializer::from_flavor(SingleBytes(input));
    T::deserialize(&mut decoder).map_err(|_| MALFORMED)
}

/// A postcard input that reads from a stream, and has no buffer to lend.
struct SingleBytes<'a>(&'a mut dyn BufRead);

impl<'de> postcard::de_flavors::Flavor<'de> for SingleBytes<'_> {
    type Remainder = ();
    type PopError = io::Error;
    type FinalizeError = io::Error;

    fn pop(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        self.0.read_exact(&mut byte)?;
        Ok(byte[0])
    }

    fn try_take_n(&mut self, _length: usize) -> io::Result<&'de [u8]> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn finalize(self) -> io::Result<()> {
        Ok(())
    }
}

fn read_or_default<T: Default + DeserializeOwned>(
    input: &mut dyn BufRead,
) -> Result<T, StoreError> {
    match input.fill_buf()? {
        [] => Ok(T::default()),
        _ => read_value(input),
    }
}

/// Reads a length-prefixed byte string into `bytes`. The buffer grows only as data arrives, so a
/// corrupt length cannot cause a huge allocation.
pub(super) fn read_bytes(input: &mut dyn BufRead, bytes: &mut Vec<u8>) -> Result<(), StoreError> {
    let length = read_value(input)?;
    bytes.clear();
    match input.take(length).read_to_end(bytes)? as u64 == length {
        true => Ok(()),
        false => Err(MALFORMED),
    }
}
