//! Reads and writes of a running cluster.

use raft_node::{BlockingClient, Error};
use serde_bytes::ByteBuf;

use crate::store::{Effect, GROUP, KEY_MAX, Operation, Store, VALUE_MAX};

/// A client of the store.
pub type Client = BlockingClient<Store>;

/// The consistency of a read (Raft dissertation, section 6.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ReadConsistency {
    /// The latest value, after a quorum has confirmed the leader.
    Linearizable,
    /// The latest value, under the leader's lease. Clock rates must differ by less than 5 %.
    Lease,
    /// The contacted server's own value, which may be out of date.
    Stale,
}

/// Returns a key's value.
///
/// # Errors
///
/// If no server answers.
pub fn get(client: &Client, key: &[u8], read: ReadConsistency) -> Result<Option<Vec<u8>>, Error> {
    let key = ByteBuf::from(key);
    let value = match read {
        ReadConsistency::Linearizable => client.query(GROUP, &key),
        ReadConsistency::Lease => client.query_leased(GROUP, &key),
        ReadConsistency::Stale => client.query_stale(GROUP, &key),
    };
    Ok(value?.map(ByteBuf::into_vec))
}

/// Applies an operation once.
///
/// # Errors
///
/// If no server answers, or the key or the value is too long.
pub fn write(client: &Client, operation: &Operation) -> Result<Effect, Error> {
    match client.propose(GROUP, operation)? {
        Effect::TooLong => Err(Error::Refused(format!(
            "a key may have {KEY_MAX} bytes, and a value {VALUE_MAX}"
        ))),
        effect => Ok(effect),
    }
}
