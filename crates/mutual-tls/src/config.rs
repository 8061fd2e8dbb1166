//! Turns PEM files into configurations of `rustls`.

use std::io;
use std::sync::Arc;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::pem_file::{PemFile, unusable};

/// The contents of the three files, and what was made of them.
pub(crate) struct Configs {
    pub(crate) files: [PemFile; 3],
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    /// Why the CA does not accept this endpoint's own certificate. That alone is no error, because
    /// servers and clients may have different CAs.
    pub(crate) rejection: Option<rustls::Error>,
}

impl Configs {
    pub(crate) fn new(files: [PemFile; 3]) -> io::Result<Self> {
        let [authority, certificate, key] = &files;
        let mut roots = RootCertStore::empty();
        for root in authority.certificates()? {
            let added = roots.add(root);
            added.map_err(|error| unusable(&authority.path, error))?;
        }
        let (chain, private_key) = (certificate.certificates()?, key.key()?);
        let (roots, provider) = (Arc::new(roots), Arc::new(provider()));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(io::Error::other)?;
        let rejection = verify(&chain, &roots, &*verifier, &provider).err();
        let unusable_pair = |error| {
            let (certificate, key) = (certificate.path.display(), key.path.display());
            let cause = describe_error(&error);
            io::Error::other(format!("{certificate} and {key}: {cause}"))
        };
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), private_key.clone_key())
            .map_err(unusable_pair)?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, private_key)
            .map_err(unusable_pair)?;
        Ok(Self {
            files,
            client: Arc::new(client),
            server: Arc::new(server),
            rejection,
        })
    }
}

/// Checks that a peer with these roots would now accept `chain` from a client or from a server.
fn verify(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    clients: &dyn ClientCertVerifier,
    provider: &CryptoProvider,
) -> Result<(), rustls::Error> {
    let (own, issuers) = chain
        .split_first()
        .ok_or(rustls::Error::NoCertificatesPresented)?;
    let now = UnixTime::now();
    if clients.verify_client_cert(own, issuers, now).is_ok() {
        return Ok(());
    }
    let own = ParsedCertificate::try_from(own)?;
    let algorithms = provider.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&own, roots, issuers, now, algorithms)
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

/// The cryptography of all configurations.
#[must_use]
#[expect(
    deprecated,
    reason = "the post-quantum provider takes much longer to build"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
