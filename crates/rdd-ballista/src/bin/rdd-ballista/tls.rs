//! The cluster's certificate authority (CA), and mutual TLS for its gRPC ports.

use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ballista_core::utils::{GrpcServerConfig, create_grpc_server};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rdd::cluster_protocol::{Credentials, CredentialsDirectory, NO_TLS_WARNING};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity, Server, ServerTlsConfig};

use crate::private_directory;

/// Only the scheduler's host has this file.
const AUTHORITY_KEY: &str = "ca.key";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The credentials of a scheduler on `address`, which are created if necessary.
pub(crate) fn scheduler_credentials(
    directory: &CredentialsDirectory,
    address: SocketAddr,
    temporary: &Path,
) -> Result<Option<Credentials>> {
    // No other host has credentials yet, so TLS would lock all of them out.
    if !directory.requires_tls && !address.ip().to_canonical().is_loopback() {
        eprintln!("rdd-ballista: warning: {NO_TLS_WARNING}");
        return Ok(None);
    }
    match create_authority(directory) {
        Ok(()) => Ok(Some(directory.load()?)),
        Err(error) if directory.requires_tls => Err(error),
        Err(error) => {
            let (variable, path) = (
                CredentialsDirectory::VARIABLE,
                temporary.join("credentials"),
            );
            eprintln!(
                "rdd-ballista: {error:#}; programs need {variable}={}",
                path.display()
            );
            scheduler_credentials(&CredentialsDirectory::explicit(path), address, temporary)
        }
    }
}

/// Writes the credentials of another host to `target`. Both hosts then require TLS.
pub(crate) fn issue(directory: &CredentialsDirectory, target: &Path) -> Result<()> {
    ensure!(
        !has_files(target),
        "{} has files: name a new directory",
        target.display()
    );
    create_authority(directory)?;
    let own = directory.load()?;
    let path = own.directory.join(AUTHORITY_KEY);
    let key = fs::read_to_string(&path)
        .with_context(|| format!("only the host with {} issues credentials", path.display()))?;
    let key = KeyPair::from_pem(&key).with_context(|| format!("{} is no key", path.display()))?;
    write_credentials(
        target,
        &own.authority,
        key,
        (CredentialsDirectory::REQUIRE_TLS, b""),
    )?;
    let marker = own.directory.join(CredentialsDirectory::REQUIRE_TLS);
    fs::write(&marker, "").with_context(|| format!("cannot write {}", marker.display()))
}

/// Creates a CA and this host's certificate, unless the directory has files.
fn create_authority(directory: &CredentialsDirectory) -> Result<()> {
    let path = directory
        .path
        .as_deref()
        .context("this user has no home directory")?;
    if has_files(path) {
        return Ok(());
    }
    let key = KeyPair::generate()?;
    let (certificate, pem) = (authority().self_signed(&key)?.pem(), key.serialize_pem());
    let result = write_credentials(
        path,
        certificate.as_bytes(),
        key,
        (AUTHORITY_KEY, pem.as_bytes()),
    );
    // Of two clusters that start at once, one loses the rename, and uses the other's CA.
    if has_files(path) { Ok(()) } else { result }
}

fn has_files(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}

fn authority() -> CertificateParams {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority
        .distinguished_name
        .push(DnType::CommonName, "rdd-ballista CA");
    authority
}

/// Creates a private directory with a new certificate and one more file, as a whole.
fn write_credentials(
    target: &Path,
    authority_pem: &[u8],
    authority_key: KeyPair,
    extra: (&str, &[u8]),
) -> Result<()> {
    let key = KeyPair::generate()?;
    let mut host = CertificateParams::new([Credentials::SERVER_NAME.to_owned()])?;
    host.distinguished_name
        .push(DnType::CommonName, Credentials::SERVER_NAME);
    let certificate = host.signed_by(&key, &Issuer::new(authority(), authority_key))?;
    let (certificate, key) = (certificate.pem(), key.serialize_pem());
    let contents = [authority_pem, certificate.as_bytes(), key.as_bytes()];
    let write = || {
        let target = std::path::absolute(target)?;
        let parent = target.parent().context("it has no parent")?;
        fs::create_dir_all(parent)?;
        let staging = private_directory(parent)?;
        for (name, bytes) in Credentials::FILES.into_iter().zip(contents).chain([extra]) {
            let path = staging.path().join(name);
            let mut file = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(path)?;
            file.write_all(bytes)?;
            file.sync_all()?;
        }
        File::open(&staging)?.sync_all()?;
        fs::rename(&staging, &target)?;
        anyhow::Ok(File::open(parent)?.sync_all()?)
    };
    write().with_context(|| format!("cannot create credentials in {}", target.display()))
}

/// A gRPC server. With credentials, it refuses clients without a certificate of their CA.
pub(crate) fn server(credentials: Option<&Credentials>) -> Result<Server> {
    let server = create_grpc_server(&GrpcServerConfig::default());
    let Some(credentials) = credentials else {
        return Ok(server);
    };
    let config = ServerTlsConfig::new()
        .identity(Identity::from_pem(
            &credentials.certificate,
            &credentials.key,
        ))
        .client_ca_root(Certificate::from_pem(&credentials.authority))
        .timeout(HANDSHAKE_TIMEOUT);
    Ok(server.tls_config(config)?)
}

/// The client's side of [`server`].
pub(crate) fn endpoint(address: SocketAddr, credentials: Option<&Credentials>) -> Result<Endpoint> {
    let Some(credentials) = credentials else {
        return Ok(Endpoint::from_shared(format!("http://{address}"))?);
    };
    let config = ClientTlsConfig::new()
        .identity(Identity::from_pem(
            &credentials.certificate,
            &credentials.key,
        ))
        .ca_certificate(Certificate::from_pem(&credentials.authority))
        .domain_name(Credentials::SERVER_NAME)
        .timeout(HANDSHAKE_TIMEOUT);
    Ok(Endpoint::from_shared(format!("https://{address}"))?.tls_config(config)?)
}
