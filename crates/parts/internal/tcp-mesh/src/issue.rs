//! Creates the credentials of a new cluster.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use durable_files::NewFile;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::tls::{FILES, MEMBER_NAME};

/// Creates the private `directory` with the credentials of a new cluster, which all its nodes and
/// clients share. They do not expire. Their authority signs nothing else, and its key is not kept.
///
/// # Errors
///
/// If the directory has files, or cannot be created. Nothing is changed then.
pub fn issue_credentials(directory: &Path) -> io::Result<()> {
    let contents = generate().map_err(io::Error::other)?;
    let parent = durable_files::parent_dir(directory);
    durable_files::create_published_dir_all(parent)?;
    let mut builder = tempfile::Builder::new();
    builder.prefix("unfinished-credentials-");
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let mut staging = builder.tempdir_in(parent)?;
    for (name, text) in FILES.into_iter().zip(contents) {
        let new = NewFile::create(&staging.path().join(name))?;
        new.file().write_all(text.as_bytes())?;
        new.keep()?;
    }
    // A rename never replaces a directory that has files, so no cluster loses its credentials.
    fs::rename(&staging, directory)?;
    staging.disable_cleanup(true);
    durable_files::sync_dir(parent)
}

/// Returns the contents of [`FILES`].
fn generate() -> Result<[String; 3], rcgen::Error> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let name = format!("{MEMBER_NAME} CA");
    authority.distinguished_name.push(DnType::CommonName, name);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;

    let mut member = CertificateParams::new([MEMBER_NAME.to_owned()])?;
    member
        .distinguished_name
        .push(DnType::CommonName, MEMBER_NAME);
    member.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let member = member.signed_by(&key, &authority)?;
    Ok([authority.pem(), member.pem(), key.serialize_pem()])
}
