//! A replicated state machine with its own state, commands, replies and queries.

mod saved_value;

use std::any::type_name;
use std::fmt;
use std::io::{self, Read, Write};
use std::marker::PhantomData;

use raft_log::NodeId;
use raft_node::internal::count_variants;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::Bytes;
use twox_hash::XxHash3_64;

use crate::frame::decode;
use crate::panics::contain;
use crate::program::{Outcome, Program, Values};
use crate::store::StoreError;
pub use saved_value::{restore_value, save_value};

/// An application's state machine, for `Server<Replicated<Self>>` and `Client<Replicated<Self>>`.
///
/// The state has two parts, and either may stay empty. `self` is in memory and starts as
/// `default()`. It is saved as a whole while commands wait, so bulk data belongs in [`Values`], an
/// ordered map on disk.
///
/// The four types are encoded with postcard, which stores no field names or types. Commands and
/// replies are stored, so later releases may only append enum variants to them. Types that need a
/// self-describing format, such as untagged enums, fail at first use.
pub trait StateMachine: Default + Send + Sync + 'static {
    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command. The client's session caches it to answer retries.
    type Reply: Serialize + DeserializeOwned;
    /// A request that only reads the state; at most 4 KiB when encoded.
    type Query: Serialize + DeserializeOwned;
    /// The result of a query.
    type Answer: Serialize + DeserializeOwned;

    /// The application's name, used in messages and as the prefix of metric names. Servers refuse
    /// clients and peers that have another name.
    const NAME: &'static str;

    /// The version of the replicated behaviour. Raise it when `apply` or the saved state changes,
    /// and keep the old behaviour while [`Values::cluster_version`] is lower. Once all members have
    /// run a version, lower ones can no longer serve.
    const VERSION: u32 = 0;

    /// The lowest [`VERSION`](Self::VERSION) that can apply this command. The command is refused
    /// until all members run at least that version. Variants that are appended to `Command` itself
    /// are detected automatically, and do not need this method.
    fn required_version(_command: &Self::Command) -> u32 {
        0
    }

    /// Applies a committed command. The result may depend only on the arguments, not on clocks,
    /// random numbers or the order of a `HashMap`. A panic would recur on every server.
    ///
    /// # Errors
    ///
    /// Only storage errors from `values`, which stop the server. Put others into the reply.
    fn apply(
        &mut self,
        command: Self::Command,
        values: &mut Values<'_>,
    ) -> Result<Self::Reply, StoreError>;

    /// Answers a query. If it panics, only this query is refused.
    ///
    /// # Errors
    ///
    /// A storage error from `values` stops the server. Any other error refuses the query.
    fn query(&self, query: Self::Query, values: &Values<'_>) -> Result<Self::Answer, StoreError>;

    /// Streams `self` to disk in any format, for example with [`save_value`].
    ///
    /// # Errors
    ///
    /// An error stops the server before the log is compacted.
    fn save(&self, output: &mut dyn Write) -> io::Result<()>;

    /// Reads the output of [`save`](Self::save), which may come from another server or release.
    ///
    /// # Errors
    ///
    /// An error stops the server.
    fn load(input: &mut dyn Read) -> io::Result<Self>;

    /// A hash of `self` that is equal on all servers of one [`VERSION`](Self::VERSION), for example
    /// from [`digest_value`]. Without it, replicas compare only their [`Values`].
    fn digest(&self) -> Option<u64> {
        None
    }

    /// Whether a command only deletes. Such commands are accepted when the disk is nearly full.
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }

    /// Receives a log message for the operator. The default implementation discards it.
    fn report(_server: NodeId, _message: &str) {}
}

/// Hashes a value and its schema, regardless of the order of a `HashMap` or `HashSet`. Returns
/// `None` if the value cannot be encoded.
pub fn digest_value<T: Serialize + DeserializeOwned>(value: &T) -> Option<u64> {
    let bytes = schema_codec::to_canonical_bytes(std::slice::from_ref(value)).ok()?;
    Some(XxHash3_64::oneshot(&bytes))
}

/// Encodes a value, and checks that it can be decoded.
pub(crate) fn encode_checked<T: Serialize + DeserializeOwned>(
    value: &T,
) -> Result<Vec<u8>, String> {
    let bytes = postcard::to_vec(value).map_err(|_| unsupported_type_message(type_name::<T>()))?;
    decode_with_error_message::<T>(&bytes)?;
    Ok(bytes)
}

pub(crate) fn decode_with_error_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    decode(bytes).map_err(|_| unsupported_type_message(type_name::<T>()))
}

fn unsupported_type_message(name: &str) -> String {
    format!(
        "`{name}` cannot be decoded: use the same type for writing and reading, without untagged \
         enums, flattened fields or conditionally skipped fields"
    )
}

/// The type argument of `Server`, `Client` and `RecoverySource` for the state machine `M`.
pub struct Replicated<M>(PhantomData<fn() -> M>);

impl<M> fmt::Debug for Replicated<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(type_name::<Self>())
    }
}

impl<M: StateMachine> Program for Replicated<M> {
    /// An encoded command.
    type Operation<'a> = &'a Bytes;

    const NAME: &'static str = M::NAME;
    const VERSION: u32 = M::VERSION;
    const STATE_MACHINE: Option<fn() -> Box<dyn Instance>> =
        Some(|| Box::new(Encoded(M::default())));

    fn fits(command: &&Bytes) -> bool {
        decode::<M::Command>(command).is_ok()
    }

    fn required_version(command: &&Bytes) -> u32 {
        match M::VERSION {
            0 => 0,
            _ => decode(command).map_or(0, |command| M::required_version(&command)),
        }
    }

    fn frees_space(command: &&Bytes) -> bool {
        decode(command).is_ok_and(|command| M::frees_space(&command))
    }

    fn variants() -> u16 {
        count_variants::<M::Command>()
    }

    /// Fails, because a command also needs the instance of `M`. Use `Store::run`.
    fn run(_: &&Bytes, _: &mut Values<'_>) -> Result<Outcome, StoreError> {
        Err(StoreError::Format("a command without its state machine"))
    }

    fn report(server: NodeId, message: &str) {
        M::report(server, message);
    }
}

/// A [`StateMachine`] with encoded arguments and results. Not part of the stable API.
#[doc(hidden)]
pub trait Instance: Send + Sync {
    fn apply(&mut self, command: &[u8], values: &mut Values<'_>) -> Result<Vec<u8>, StoreError>;
    /// Answers an encoded query. Returns `None` if the query cannot be decoded.
    fn query(&self, query: &[u8], values: &Values<'_>) -> Result<Option<Vec<u8>>, StoreError>;
    fn save(&self, output: &mut dyn Write) -> io::Result<()>;
    fn load(&mut self, input: &mut dyn Read) -> io::Result<()>;
    fn digest(&self) -> Option<u64>;
}

struct Encoded<M>(M);

impl<M: StateMachine> Instance for Encoded<M> {
    fn apply(&mut self, command: &[u8], values: &mut Values<'_>) -> Result<Vec<u8>, StoreError> {
        let command = decode(command).map_err(|_| StoreError::Format("a committed command"))?;
        Ok(encode_result(&self.0.apply(command, values)?))
    }

    fn query(&self, query: &[u8], values: &Values<'_>) -> Result<Option<Vec<u8>>, StoreError> {
        let Ok(query) = decode(query) else {
            return Ok(None);
        };
        Ok(Some(encode_result(&self.0.query(query, values)?)))
    }

    fn save(&self, output: &mut dyn Write) -> io::Result<()> {
        self.0.save(output)
    }

    fn digest(&self) -> Option<u64> {
        self.0.digest()
    }

    fn load(&mut self, input: &mut dyn Read) -> io::Result<()> {
        self.0 = M::load(input)?;
        Ok(())
    }
}

/// Encodes the result of a command or query.
///
/// If encoding fails or panics, returns no bytes, so that the client fails to decode them and
/// reports the type's name. Returning an error instead would stop every server at the same entry.
fn encode_result(result: &impl Serialize) -> Vec<u8> {
    contain(|| postcard::to_vec(result).unwrap_or_default()).unwrap_or_default()
}
