//! The interface between the server and the application's state machine.

use std::fmt::Debug;
use std::ops::RangeBounds;

use raft_log::NodeId;
use raft_node::internal::count_variants;
use redb::{AccessGuard, ReadableTable, Table};
use serde::{Deserialize, Serialize};

use crate::protocol::Effect;
use crate::state_machine::Instance;
use crate::store::{ChangeTracker, StoreError};

/// An application's replicated state machine. Its state is a map of byte strings, which each server
/// stores on disk. For your own state, replies and queries, implement
/// [`StateMachine`](crate::state_machine::StateMachine) instead.
pub trait Program: Debug + 'static {
    /// A write operation, as sent by clients and stored in the log. Stored logs must stay readable,
    /// so later releases may only add variants.
    type Operation<'a>: Clone + Debug + Serialize + Deserialize<'a>;

    /// The program's name, used in messages and as the prefix of metric names. Servers refuse
    /// clients and peers that have another name, except as [`KeyValue`](crate::key_value::KeyValue)
    /// describes.
    const NAME: &'static str;

    /// A description of the supported clients, for the message that is logged when a Redis client
    /// connects by mistake.
    const CLIENTS: &'static str = "its own clients";

    /// See [`StateMachine::VERSION`](crate::state_machine::StateMachine::VERSION).
    const VERSION: u32 = 0;

    /// Set by `Replicated`: creates the state machine that handles writes and reads.
    #[doc(hidden)]
    const STATE_MACHINE: Option<fn() -> Box<dyn Instance>> = None;

    /// Whether a write is within the program's size limits. If not, it is rejected before it is
    /// proposed.
    fn fits(operation: &Self::Operation<'_>) -> bool;

    /// Applies a committed write. This must be deterministic: it may depend only on `values` and
    /// `operation`, not on clocks or random numbers.
    ///
    /// # Errors
    ///
    /// Only storage errors from `values`. An error stops the server.
    fn run(operation: &Self::Operation<'_>, values: &mut Values<'_>)
    -> Result<Outcome, StoreError>;

    /// The first [`VERSION`](Self::VERSION) that can apply this write.
    fn required_version(_operation: &Self::Operation<'_>) -> u32 {
        0
    }

    /// Whether a write only deletes. Such writes are accepted when the disk is nearly full.
    fn frees_space(_operation: &Self::Operation<'_>) -> bool {
        false
    }

    /// The number of variants of the command type.
    #[doc(hidden)]
    fn variants() -> u16 {
        count_variants::<Self::Operation<'_>>()
    }

    /// Receives a log message for the operator. The default implementation discards it.
    fn report(_server: NodeId, _message: &str) {}
}

/// The key-value state to which a write is applied.
#[derive(Debug)]
pub struct Values<'t> {
    pub(crate) table: Table<'t, &'static [u8], &'static [u8]>,
    pub(crate) changes: &'t mut ChangeTracker,
    pub(crate) version: u32,
}

/// A key and its value.
type Row = (Vec<u8>, Vec<u8>);

impl Values<'_> {
    /// The highest [`VERSION`](crate::state_machine::StateMachine::VERSION) that all members
    /// supported at this point of the log. It is the same on every server, and in every replay.
    pub fn cluster_version(&self) -> u32 {
        self.version
    }

    /// Returns a key's value.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let value = self.table.get(key)?;
        Ok(value.map(|value| value.value().to_vec()))
    }

    /// Iterates over the keys in `keys` and their values, in key order.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn range<'k>(
        &self,
        keys: impl RangeBounds<&'k [u8]> + 'k,
    ) -> Result<impl DoubleEndedIterator<Item = Result<Row, StoreError>>, StoreError> {
        Ok(self.table.range::<&[u8]>(keys)?.map(|row| {
            let (key, value) = row?;
            Ok((key.value().to_vec(), value.value().to_vec()))
        }))
    }

    /// Sets a key's value.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let old = self.table.insert(key, value)?;
        self.changes
            .record(key, old.as_ref().map(AccessGuard::value), Some(value));
        Ok(())
    }

    /// Removes a key.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn remove(&mut self, key: &[u8]) -> Result<(), StoreError> {
        if let Some(old) = self.table.remove(key)? {
            self.changes.record(key, Some(old.value()), None);
        }
        Ok(())
    }
}

/// The result of a write. The client's session caches it to answer retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was applied.
    Done,
    /// The result of a conditional write: whether the condition held and the value was written.
    Swapped(bool),
    /// The write was rejected because the value would become too long.
    TooLong,
}

impl Outcome {
    /// The encoding in the session table. It is stored on disk, so it must not change.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Swapped(true) => 1,
            Self::Swapped(false) => 2,
            Self::TooLong => 3,
        }
    }

    pub(crate) fn from_code(code: u8) -> Self {
        match code {
            1 => Self::Swapped(true),
            2 => Self::Swapped(false),
            3 => Self::TooLong,
            _ => Self::Done,
        }
    }
}

impl From<Outcome> for Effect {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Done => Self::Done,
            Outcome::Swapped(is_done) => Self::Swapped(is_done),
            Outcome::TooLong => Self::TooLong,
        }
    }
}
