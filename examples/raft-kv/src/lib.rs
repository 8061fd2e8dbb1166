//! A replicated key-value store on `raft-server`. The modules specialize that crate's types for
//! this store.
#![forbid(unsafe_code)]

pub mod server;

pub use raft_server::internal::{Envelope, frame};
pub use raft_server::key_value::KeyValue;
pub use raft_server::tls;

/// A client.
pub mod client {
    pub use raft_server::client::ClientError;

    /// A client of the key-value store.
    pub type Client = raft_server::client::Client<crate::KeyValue>;
}

/// The messages of clients, and the contents of the log.
pub mod protocol {
    pub use raft_server::key_value::Operation;
    pub use raft_server::protocol::{
        Effect, Hello, KEY_MAX, Lost, Numbered, ReadConsistency, Reply, Status, VALUE_MAX,
    };

    /// A request of a client.
    pub type Request<'a> = raft_server::protocol::Request<'a, Operation<'a>>;
    /// A command in the log.
    pub type Command<'a> = raft_server::protocol::Command<'a, Operation<'a>>;
}
