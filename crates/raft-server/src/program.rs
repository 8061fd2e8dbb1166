//! What a program adds to its servers: the writes of its clients.

use std::fmt::Debug;

use raft_log::NodeId;
use redb::{ReadableTable, Table};
use serde::{Deserialize, Serialize};

use crate::protocol::Effect;
use crate::store::StoreError;

/// A replicated program. Its state is a map of byte strings, which each server keeps on its disk.
pub trait Program: Debug + 'static {
    /// A write, as clients send it and the log contains it. Stored logs must stay readable, so
    /// later releases may only add variants.
    type Operation<'a>: Clone + Debug + Serialize + Deserialize<'a>;

    /// The program's name, in messages and in front of the names of metrics.
    const NAME: &'static str;

    /// The programs that speak the protocol of the servers' port, for a message about others.
    const CLIENTS: &'static str = "its own clients";

    /// Whether the sizes of a write are within the program's limits. Others are refused.
    fn fits(operation: &Self::Operation<'_>) -> bool;

    /// Runs a write. It must do the same on each server, so it may depend only on `values` and
    /// `operation`, and not on time or chance.
    ///
    /// # Errors
    ///
    /// Only those of `values`, after which the server stops.
    fn run(operation: &Self::Operation<'_>, values: &mut Values<'_>)
    -> Result<Outcome, StoreError>;

    /// Takes a message for the operator of a server, for example for the error output.
    fn report(_server: NodeId, _message: &str) {}
}

/// The state, while a write runs.
#[derive(Debug)]
pub struct Values<'t>(pub(crate) Table<'t, &'static [u8], &'static [u8]>);

impl Values<'_> {
    /// Returns a key's value.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let value = self.0.get(key)?;
        Ok(value.map(|value| value.value().to_vec()))
    }

    /// Sets a key's value.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.0.insert(key, value)?;
        Ok(())
    }

    /// Removes a key.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn remove(&mut self, key: &[u8]) -> Result<(), StoreError> {
        self.0.remove(key)?;
        Ok(())
    }
}

/// The result of a write. The client's session keeps it, for a client that repeats the write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was done.
    Done,
    /// The write had a condition, and was done only if that was true.
    Swapped(bool),
    /// The write was not done, as the value would become too long.
    TooLong,
}

impl Outcome {
    /// The byte by which a session's row in the state file has it.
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
