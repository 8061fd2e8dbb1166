//! A throwaway certificate authority (CA) for demonstrations and tests.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// Signs certificates, and writes them to a directory.
#[derive(Debug)]
pub struct Authority {
    dir: PathBuf,
    issuer: mutual_tls::Authority,
}

/// The TLS credentials of one server or client, as PEM files.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// The CA's certificate.
    pub authority: PathBuf,
    /// The certificate of the server or client.
    pub certificate: PathBuf,
    /// The private key of the server or client.
    pub key: PathBuf,
}

impl Authority {
    /// Creates the directory `dir`, and a CA whose certificate is written there.
    ///
    /// # Errors
    ///
    /// If the files cannot be written.
    pub fn new(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let issuer = mutual_tls::Authority::new("raft-server test CA")?;
        fs::write(dir.join("authority.pem"), issuer.certificate_pem()?)?;
        Ok(Self {
            dir: dir.to_path_buf(),
            issuer,
        })
    }

    /// Issues a certificate that is valid for `hosts`, in files named after `party`.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new), or if a host name is invalid.
    pub fn certify(&self, party: &str, hosts: &[String]) -> Result<Credentials> {
        let issued = self.issuer.issue(party, hosts)?;
        let credentials = Credentials {
            authority: self.dir.join("authority.pem"),
            certificate: self.dir.join(format!("{party}.pem")),
            key: self.dir.join(format!("{party}.key")),
        };
        fs::write(&credentials.certificate, issued.certificate)?;
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        options
            .open(&credentials.key)?
            .write_all(issued.key.as_bytes())?;
        Ok(credentials)
    }
}
