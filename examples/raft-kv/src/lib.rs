//! A replicated key-value store on `raft-server`. The modules mirror that crate's, specialized for
//! this store and with `anyhow` errors.
#![forbid(unsafe_code)]

pub mod folder;
pub mod recover;
pub mod server;

pub use raft_server::key_value::KeyValue;
#[expect(deprecated, reason = "re-exported for existing users")]
pub use raft_server::lives;
pub use raft_server::{frame, incarnations, message, names, stream, tls};

/// A throwaway certificate authority.
pub mod authority {
    pub use raft_server::authority::{Authority, Credentials as Papers};
}

/// A client.
pub mod client {
    pub use raft_server::client::ClientError;

    /// A client of the key-value store.
    pub type Client = raft_server::client::Client<crate::KeyValue>;
}

/// The identity of a data directory.
pub mod identity {
    use std::path::Path;

    use raft_log::NodeId;
    #[expect(deprecated, reason = "re-exported for existing users")]
    pub use raft_server::identity::FolderId;
    pub use raft_server::identity::{Answer, ClusterId, DataDirId, Greeting};

    /// The cluster name and server ID that own a data directory.
    ///
    /// # Errors
    ///
    /// If the directory's identity cannot be read.
    pub fn owner_of(folder: &Path) -> anyhow::Result<(String, NodeId)> {
        Ok(raft_server::identity::owner_of(folder)?)
    }
}

/// The messages of clients, and the contents of the log.
pub mod protocol {
    pub use raft_server::key_value::Operation;
    pub use raft_server::protocol::{
        Currency, Effect, Hello, KEY_MAX, Lost, Numbered, ReadConsistency, Reply, Status, VALUE_MAX,
    };

    /// A request of a client.
    pub type Request<'a> = raft_server::protocol::Request<'a, Operation<'a>>;
    /// A command in the log.
    pub type Command<'a> = raft_server::protocol::Command<'a, Operation<'a>>;
}

/// The state machine.
pub mod store {
    #[expect(deprecated, reason = "re-exported for existing users")]
    pub use raft_server::store::Roll;
    pub use raft_server::store::{ClusterIdentity, SESSION_MS, StoreError};

    /// The state machine of the key-value store.
    pub type Store = raft_server::store::Store<crate::KeyValue>;
}
