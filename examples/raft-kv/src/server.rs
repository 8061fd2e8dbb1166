//! A server of the key-value store.

use std::net::SocketAddr;

use anyhow::Result;
use raft_server::{Error, server};

use crate::KeyValue;
pub use server::{Misplaced, Settings, raise_file_limit};

/// A server that is ready to run.
#[derive(Debug)]
pub struct Server(server::Server<KeyValue>);

impl Server {
    /// Opens the data directory and the sockets.
    ///
    /// # Errors
    ///
    /// If the directory or a port cannot be used. The error is [`Misplaced`] if they belong to
    /// another cluster.
    pub fn start(settings: Settings) -> Result<Self> {
        server::Server::start(settings)
            .map(Self)
            .map_err(into_anyhow)
    }

    /// Serves until the disk fails.
    ///
    /// # Errors
    ///
    /// The failure, or [`Misplaced`].
    pub fn run(self) -> Result<()> {
        self.0.run().map_err(into_anyhow)
    }
}

/// Converts a server error to `anyhow`. Unwraps `Misplaced`, so that callers can downcast to it.
fn into_anyhow(error: Error) -> anyhow::Error {
    match error {
        Error::Misplaced(misplaced) => misplaced.into(),
        error => error.into(),
    }
}

/// The first address of a host and port.
///
/// # Errors
///
/// If there is none.
pub fn resolve(address: &str) -> Result<SocketAddr> {
    Ok(server::resolve(address)?)
}
