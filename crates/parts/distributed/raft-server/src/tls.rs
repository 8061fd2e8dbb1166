//! Mutual TLS for peers and clients, with certificates signed by a shared certificate authority
//! (CA).

use std::io;
use std::path::Path;

use raft_node::internal::server_name;
pub(crate) use raft_node::internal::{describe_error, random};
use rustls::{ClientConnection, ServerConnection};

use crate::error::Error;

/// The certificate and key of one server or client, and the CA that it trusts.
///
/// The files are read again for each connection, so they can be renewed while the program runs. An
/// incomplete or mismatched renewal is logged, and the previous contents stay in use.
#[derive(Clone, Debug)]
pub struct Tls(raft_node::tls::Tls);

impl Tls {
    /// Loads the CA certificate, this endpoint's certificate and its private key from PEM files.
    ///
    /// # Errors
    ///
    /// If a file cannot be used. The message names it.
    pub fn from_pem(authority: &Path, certificate: &Path, key: &Path) -> Result<Self, Error> {
        let tls = raft_node::tls::Tls::from_pem(authority, certificate, key);
        Ok(Self(tls.map_err(anyhow::Error::from)?))
    }

    /// Creates a server-side TLS session.
    pub(crate) fn accept(&self) -> io::Result<ServerConnection> {
        ServerConnection::new(self.0.server_config()).map_err(io::Error::other)
    }

    /// Creates a client-side TLS session, which verifies that the server's certificate is valid for
    /// the host in `address`.
    pub(crate) fn client_session(&self, address: &str) -> io::Result<ClientConnection> {
        ClientConnection::new(self.0.client_config(), server_name(address)?)
            .map_err(io::Error::other)
    }
}

/// Whether a connection starts with the header of a TLS handshake or alert record.
pub(crate) fn is_tls(bytes: &[u8]) -> bool {
    matches!(bytes, [0x15 | 0x16, 3, 1..=4, ..])
}
