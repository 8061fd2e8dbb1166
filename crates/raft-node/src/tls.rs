//! Mutual TLS for peers and clients, with certificates signed by a shared certificate authority
//! (CA).

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig, crypto};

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
    pub fn from_pem(authority: &Path, certificate: &Path, key: &Path) -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        for root in certificates(authority)? {
            roots
                .add(root)
                .map_err(|error| unusable(authority.display(), error))?;
        }
        let chain = certificates(certificate)?;
        let private_key = PrivateKeyDer::from_pem_file(key)
            .map_err(|error| unusable(format_args!("no key in {}", key.display()), error))?;
        let (roots, provider) = (Arc::new(roots), Arc::new(provider()));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(io::Error::other)?;
        let unusable_pair = |error| {
            let files = format!("{} and {}", certificate.display(), key.display());
            unusable(files, describe_error(&error))
        };
        let server_config = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), private_key.clone_key())
            .map_err(unusable_pair)?;
        let client_config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, private_key)
            .map_err(unusable_pair)?;
        Ok(Self {
            client_config: Arc::new(client_config),
            server_config: Arc::new(server_config),
        })
    }

    /// The configuration for outgoing connections.
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        self.client_config.clone()
    }

    /// The configuration for incoming connections. It requires a client certificate.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        self.server_config.clone()
    }
}

/// Returns the name that the certificate of the server at `address` (`HOST:PORT`) must contain.
///
/// # Errors
///
/// If the host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(io::Error::other)
}

/// Returns a number from the operating system's secure random number generator.
///
/// # Errors
///
/// If the generator fails.
pub fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    let filled = provider().secure_random.fill(&mut bytes);
    filled.map_err(|_| io::Error::other("the system's random number generator failed"))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Describes a TLS error, with advice for common certificate mistakes.
#[must_use]
pub fn describe_error(error: &rustls::Error) -> String {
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

#[expect(
    deprecated,
    reason = "the post-quantum provider takes much longer to build"
)]
fn provider() -> crypto::CryptoProvider {
    crypto::ring::default_provider()
}

fn certificates(file: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
    let all: Vec<_> = all.map_err(|error| unusable(file.display(), error))?;
    if all.is_empty() {
        return Err(io::Error::other(format!(
            "no certificate in {}",
            file.display()
        )));
    }
    Ok(all)
}

fn unusable(files: impl Display, cause: impl Display) -> io::Error {
    io::Error::other(format!("{files}: {cause}"))
}
