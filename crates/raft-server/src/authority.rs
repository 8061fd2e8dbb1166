//! A throwaway certificate authority (CA) for the demonstration and the tests.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

/// Signs certificates, and writes them to a directory.
#[derive(Debug)]
pub struct Authority {
    folder: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// The TLS credentials of one server or client, as PEM files.
#[derive(Clone, Debug)]
pub struct Papers {
    /// The CA's certificate.
    pub authority: PathBuf,
    /// The holder's certificate.
    pub certificate: PathBuf,
    /// The holder's private key.
    pub key: PathBuf,
}

impl Authority {
    /// Creates the directory `folder`, and a CA whose certificate is written there.
    ///
    /// # Errors
    ///
    /// If the files cannot be written.
    pub fn new(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder)?;
        let mut own = CertificateParams::default();
        own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        own.distinguished_name
            .push(DnType::CommonName, "raft-kv on the spot");
        let key = KeyPair::generate()?;
        fs::write(folder.join("authority.pem"), own.self_signed(&key)?.pem())?;
        Ok(Self {
            folder: folder.to_path_buf(),
            issuer: Issuer::new(own, key),
        })
    }

    /// Issues a certificate that is valid for `hosts`, in files named after `party`.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new), or if a host name is invalid.
    pub fn certify(&self, party: &str, hosts: &[String]) -> Result<Papers> {
        let key = KeyPair::generate()?;
        let signed = CertificateParams::new(hosts)?.signed_by(&key, &self.issuer)?;
        let credentials = Papers {
            authority: self.folder.join("authority.pem"),
            certificate: self.folder.join(format!("{party}.pem")),
            key: self.folder.join(format!("{party}.key")),
        };
        fs::write(&credentials.certificate, signed.pem())?;
        fs::write(&credentials.key, key.serialize_pem())?;
        Ok(credentials)
    }
}
