//! A certificate authority (CA) for one cluster.

use std::{fmt, io};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

/// Signs certificates that are valid for both servers and clients, and do not expire.
#[derive(Debug)]
pub struct Authority {
    params: CertificateParams,
    key: KeyPair,
}

/// A new certificate and its private key.
pub struct Issued {
    /// The certificate, as PEM.
    pub certificate: String,
    /// The private key, as PEM.
    pub key: String,
}

impl Authority {
    /// Creates a CA with a new key.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub fn new(name: &str) -> io::Result<Self> {
        let key = KeyPair::generate().map_err(io::Error::other)?;
        Ok(Self::with_key(name, key))
    }

    /// Restores a CA from its name and its [`key_pem`](Self::key_pem).
    ///
    /// # Errors
    ///
    /// If `key` is not a private key.
    pub fn from_key_pem(name: &str, key: &str) -> io::Result<Self> {
        let key = KeyPair::from_pem(key).map_err(io::Error::other)?;
        Ok(Self::with_key(name, key))
    }

    fn with_key(name: &str, key: KeyPair) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.distinguished_name.push(DnType::CommonName, name);
        Self { params, key }
    }

    /// The CA's private key.
    #[must_use]
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// The CA's certificate, which all endpoints trust.
    ///
    /// # Errors
    ///
    /// If signing fails.
    pub fn certificate_pem(&self) -> io::Result<String> {
        let certificate = self.params.self_signed(&self.key);
        Ok(certificate.map_err(io::Error::other)?.pem())
    }

    /// Issues a certificate to `name` that is valid for `hosts`, which are DNS names or IP
    /// addresses. A client needs no hosts.
    ///
    /// # Errors
    ///
    /// If a host name is invalid, or signing fails.
    pub fn issue(&self, name: &str, hosts: &[String]) -> io::Result<Issued> {
        let issue = || {
            let (key, mut params) = (KeyPair::generate()?, CertificateParams::new(hosts)?);
            params.distinguished_name.push(DnType::CommonName, name);
            let issuer = Issuer::from_params(&self.params, &self.key);
            Ok::<_, rcgen::Error>(Issued {
                certificate: params.signed_by(&key, &issuer)?.pem(),
                key: key.serialize_pem(),
            })
        };
        issue().map_err(io::Error::other)
    }
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Issued");
        fields.field("certificate", &self.certificate);
        fields.finish_non_exhaustive()
    }
}
