//! Builds `rustls` configurations from PEM files.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use rustls::client::{
    Resumption, WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};

use super::errors::describe_error;
use super::pem_file::{PemFile, unusable_file_error};
use super::verifier::MemberVerifier;

/// The contents of the three PEM files, and the client and server configurations built from them.
pub(super) struct Configs {
    pub(super) files: [PemFile; 3],
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    /// Why the CA does not accept this endpoint's own certificate. That alone is no error, because
    /// servers and clients may have different CAs.
    pub(super) rejection: Option<rustls::Error>,
    /// The subject alternative names of the certificate, and the roles (client, server) in which a
    /// peer with the same CAs would accept it.
    pub(super) uses: BTreeSet<String>,
}

impl Configs {
    pub(super) fn new(files: [PemFile; 3]) -> io::Result<Self> {
        let [authority, certificate, key] = &files;
        let mut roots = RootCertStore::empty();
        for root in authority.certificates()? {
            let added = roots.add(root);
            added.map_err(|error| unusable_file_error(&authority.path, error))?;
        }
        let (chain, private_key) = (certificate.certificates()?, key.private_key()?);
        let (roots, provider) = (Arc::new(roots), Arc::new(provider()));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(io::Error::other)?;
        let [as_client, as_server] = verify(&chain, &roots, &*verifier, &provider);
        let mut uses = subject_alt_names(&chain[0]);
        uses.extend(as_client.is_ok().then(|| "a TLS client".to_owned()));
        uses.extend(as_server.is_ok().then(|| "a TLS server".to_owned()));
        let rejection = as_client.or(as_server).err();
        let unusable_pair = |error| {
            let (certificate, key) = (certificate.path.display(), key.path.display());
            let cause = describe_error(&error);
            io::Error::other(format!("{certificate} and {key}: {cause}"))
        };
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), private_key.clone_key())
            .map_err(unusable_pair)?;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
            .build()
            .map_err(io::Error::other)?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(MemberVerifier(servers)))
            .with_client_auth_cert(chain, private_key)
            .map_err(unusable_pair)?;
        // Disable session resumption. A resumed session does not check the certificate, so it would
        // keep working after the certificate has expired.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();
        Ok(Self {
            files,
            client: Arc::new(client),
            server: Arc::new(server),
            rejection,
            uses,
        })
    }
}

/// Checks whether a peer with these roots would now accept `chain` from a client, and from a
/// server. The chain must not be empty.
fn verify(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    clients: &dyn ClientCertVerifier,
    provider: &CryptoProvider,
) -> [Result<(), rustls::Error>; 2] {
    let (own, issuers, now) = (&chain[0], &chain[1..], UnixTime::now());
    let algorithms = provider.signature_verification_algorithms.all;
    let as_server = ParsedCertificate::try_from(own).and_then(|own| {
        verify_server_cert_signed_by_trust_anchor(&own, roots, issuers, now, algorithms)
    });
    [
        clients.verify_client_cert(own, issuers, now).map(drop),
        as_server,
    ]
}

/// Lists a certificate's subject alternative names. `rustls` reveals them only in the error for a
/// name that does not match, and no certificate is issued for the reserved domain `invalid`.
fn subject_alt_names(certificate: &CertificateDer<'_>) -> BTreeSet<String> {
    let name = ServerName::try_from("invalid").expect("a valid DNS name");
    match ParsedCertificate::try_from(certificate).and_then(|it| verify_server_name(&it, &name)) {
        Err(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            presented,
            ..
        })) => presented.into_iter().collect(),
        _ => BTreeSet::new(),
    }
}

/// Returns the host of `HOST:PORT`, as the name of a server.
///
/// # Errors
///
/// If the host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(io::Error::other)
}

/// Returns the cryptography provider that all configurations use.
#[expect(
    deprecated,
    reason = "the post-quantum provider takes much longer to build"
)]
fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
