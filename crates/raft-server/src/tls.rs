//! Mutual TLS for peers and clients, with certificates signed by a shared certificate authority
//! (CA).

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, crypto,
};

use crate::error::Error;

/// The certificate and key of one server or client, and the CA that it trusts.
#[derive(Clone, Debug)]
pub struct Tls {
    client_config: Arc<ClientConfig>,
    server_config: Arc<ServerConfig>,
}

impl Tls {
    /// Loads the CA certificate, this endpoint's certificate and its private key from PEM files.
    ///
    /// # Errors
    ///
    /// If a file cannot be used. The message names it.
    pub fn from_pem(authority: &Path, certificate: &Path, key: &Path) -> Result<Self, Error> {
        Ok(Self::read(authority, certificate, key)?)
    }

    /// Like [`from_pem`](Self::from_pem), but returns an `anyhow` error.
    ///
    /// # Errors
    ///
    /// As `from_pem`.
    #[deprecated(since = "0.1.0", note = "use `from_pem`")]
    pub fn load(authority: &Path, certificate: &Path, key: &Path) -> Result<Self> {
        Self::read(authority, certificate, key)
    }

    fn read(authority: &Path, certificate: &Path, key: &Path) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(authority)? {
            let added = roots.add(certificate);
            added.with_context(|| authority.display().to_string())?;
        }
        let chain = certificates(certificate)?;
        let read = PrivateKeyDer::from_pem_file(key);
        let private_key = read.with_context(|| format!("no key in {}", key.display()))?;
        let (roots, provider) = (Arc::new(roots), Arc::new(provider()));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let server_config = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier.build()?)
            .with_single_cert(chain.clone(), private_key.clone_key())
            .map_err(|error| anyhow!(describe_error(&error)))
            .with_context(|| format!("{} and {}", certificate.display(), key.display()))?;
        let client_config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, private_key)?;
        Ok(Self {
            client_config: Arc::new(client_config),
            server_config: Arc::new(server_config),
        })
    }

    /// Creates a server-side TLS session.
    pub(crate) fn accept(&self) -> io::Result<ServerConnection> {
        ServerConnection::new(self.server_config.clone()).map_err(io::Error::other)
    }

    /// Creates a client-side TLS session that verifies the host in `address`.
    pub(crate) fn dial(&self, address: &str) -> io::Result<ClientConnection> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        ClientConnection::new(self.client_config.clone(), name).map_err(io::Error::other)
    }
}

#[expect(
    deprecated,
    reason = "the post-quantum provider takes much longer to build"
)]
fn provider() -> crypto::CryptoProvider {
    crypto::ring::default_provider()
}

/// Returns a random number.
pub(crate) fn random() -> Result<u64> {
    let mut bytes = [0; 8];
    let filled = provider().secure_random.fill(&mut bytes);
    filled.map_err(|_| anyhow!("the system's random number generator failed"))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Describes a TLS error, with advice for common certificate mistakes.
pub(crate) fn describe_error(error: &rustls::Error) -> String {
    // These errors come from webpki, which is not a direct dependency, so match their names.
    let cause = format!("{error:?}");
    if cause.contains("UnsupportedCertVersion") {
        return "the certificate has version 1, but TLS needs version 3. Run `openssl x509 -req` \
                with -extfile FILE, where FILE has a line such as subjectAltName=IP:127.0.0.1"
            .to_owned();
    }
    if cause.contains("CaUsedAsEndEntity") {
        return "a CA certificate cannot identify a server or client: use the CA to sign a \
                separate certificate for each"
            .to_owned();
    }
    error.to_string()
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
    let all: Vec<_> = all.with_context(|| file.display().to_string())?;
    ensure!(!all.is_empty(), "no certificate in {}", file.display());
    Ok(all)
}

/// Whether a connection starts with the header of a TLS handshake or alert record.
pub(crate) fn is_tls(bytes: &[u8]) -> bool {
    matches!(bytes, [0x15 | 0x16, 3, 1..=4, ..])
}
