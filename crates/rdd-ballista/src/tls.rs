//! The cluster's certificate authority (CA).

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use durable_files::NewFile;
use mutual_tls::Authority;
use rdd::internal::cluster_protocol::{Credentials, CredentialsDirectory, NO_TLS_WARNING};

use crate::host::private_directory;

/// The file name of the CA's private key, which exists only on the scheduler's host.
const AUTHORITY_KEY: &str = "ca.key";
/// The CA's name. It must not change, because stored certificates name their issuer.
const AUTHORITY_NAME: &str = "rdd-ballista CA";

/// The credentials of a scheduler on `address`, which are created if necessary.
pub(crate) fn scheduler_credentials(
    directory: &CredentialsDirectory,
    address: SocketAddr,
    temporary: &Path,
) -> Result<Option<Credentials>> {
    // Run without TLS on a non-loopback address if no credentials have been issued yet, because TLS
    // would lock out all other hosts.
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
    let authority = Authority::from_key_pem(AUTHORITY_NAME, &key)
        .with_context(|| format!("{} is no key", path.display()))?;
    write_credentials(
        target,
        &own.authority,
        &authority,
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
    let authority = Authority::new(AUTHORITY_NAME)?;
    let (certificate, key) = (authority.certificate_pem()?, authority.key_pem());
    let extra = (AUTHORITY_KEY, key.as_bytes());
    let result = write_credentials(path, certificate.as_bytes(), &authority, extra);
    // Succeed if the files exist. When two clusters start at once, the rename fails for one of
    // them, which then uses the other's CA.
    if has_files(path) { Ok(()) } else { result }
}

fn has_files(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}

/// Atomically creates the private directory `target`, which holds the CA's certificate, a newly
/// issued certificate with its key, and the file `extra`.
fn write_credentials(
    target: &Path,
    authority_pem: &[u8],
    authority: &Authority,
    extra: (&str, &[u8]),
) -> Result<()> {
    let name = Credentials::SERVER_NAME;
    let own = authority.issue(name, &[name.to_owned()])?;
    let contents = [
        authority_pem,
        own.certificate.as_bytes(),
        own.key.as_bytes(),
    ];
    let write = || {
        let target = std::path::absolute(target)?;
        let parent = target.parent().context("it has no parent")?;
        durable_files::create_dir_all(parent)?;
        let staging = private_directory(parent)?;
        for (name, bytes) in Credentials::FILES.into_iter().zip(contents).chain([extra]) {
            let new = NewFile::create(&staging.path().join(name))?;
            new.file().write_all(bytes)?;
            new.keep()?;
        }
        fs::rename(&staging, &target)?;
        anyhow::Ok(durable_files::sync_dir(parent)?)
    };
    write().with_context(|| format!("cannot create credentials in {}", target.display()))
}
