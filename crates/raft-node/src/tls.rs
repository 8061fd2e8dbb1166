//! Mutual TLS for peers and clients, with certificates signed by a shared certificate authority
//! (CA).

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::{ClientConfig, ServerConfig};

/// The certificate and key of one server or client, and the CA that it trusts.
///
/// The files are read again for each connection, so they can be renewed while the program runs. An
/// incomplete or mismatched renewal is logged, and the previous contents stay in use.
#[derive(Clone, Debug)]
pub struct Tls(mutual_tls::Tls);

impl Tls {
    /// Loads the CA certificate, this endpoint's certificate and its private key from PEM files.
    ///
    /// # Errors
    ///
    /// If a file cannot be used. The message names it.
    pub fn from_pem(authority: &Path, certificate: &Path, key: &Path) -> io::Result<Self> {
        mutual_tls::Tls::load([authority, certificate, key]).map(Self)
    }

    /// The configuration for one outgoing connection. Call this for each connection, to pick up
    /// renewed certificates.
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        self.0.client_config()
    }

    /// The configuration for one incoming connection. It requires a client certificate. Call this
    /// for each connection, to pick up renewed certificates.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        self.0.server_config()
    }
}
