//! Mutual TLS 1.3, from PEM files that may be renewed.

mod config;
mod errors;
mod pem_file;
mod session;
mod verifier;

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io, mem};

use log::warn;
use parking_lot::{Mutex, MutexGuard};
use rustls::{CertificateError, ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use crate::stream::Stream;
use config::Configs;
pub use config::server_name;
pub use errors::{describe_error, explain_error};
use pem_file::{PemFile, unusable_file_error};
pub(crate) use session::Session;
#[cfg(feature = "issue")]
pub(crate) use verifier::MEMBER_NAME;

/// The files in a directory of credentials: the CAs' certificates, a certificate and its key.
pub(crate) const FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

type KeyCheck = fn(&Path) -> io::Result<()>;

/// The certificate and key of one server or client, and the certificate authorities (CAs) that it
/// trusts. Clones share them.
///
/// The files are read again for each connection, so they can be renewed while the program runs. An
/// incomplete or mismatched renewal is logged, and the previous contents stay in use.
#[derive(Clone)]
pub struct Tls(Arc<Mutex<State>>);

struct State {
    configs: Configs,
    check_key: KeyCheck,
    /// Whether the CA accepted the current certificate when it was loaded. If so, a renewed
    /// certificate must pass the same check. The check detects a chain that is incomplete, issued
    /// by another CA, or not yet valid.
    was_accepted: bool,
    /// The reason why the last renewal was rejected. It is stored so that each reason is logged
    /// only once.
    refusal: Option<String>,
}

impl Tls {
    /// Loads `ca.crt`, `tls.crt` and `tls.key` from a directory, such as one that the command
    /// `cluster-credentials` has created.
    ///
    /// # Errors
    ///
    /// If a file cannot be used, or all users can read the key. The message names the file.
    pub fn from_directory(directory: &Path) -> io::Result<Self> {
        Self::load(FILES.map(|name| directory.join(name)), check_private)
    }

    /// Loads the CAs' certificates, this endpoint's certificate and its key from PEM files.
    ///
    /// # Errors
    ///
    /// If a file cannot be used. The message names it.
    pub fn from_pem(authority: &Path, certificate: &Path, key: &Path) -> io::Result<Self> {
        Self::load([authority, certificate, key], |_| Ok(()))
    }

    /// The key's file and each renewal of it must pass `check_key`.
    fn load(files: [impl AsRef<Path>; 3], check_key: KeyCheck) -> io::Result<Self> {
        let [authority, certificate, key] = files.map(|path| PemFile::read(path.as_ref()));
        let configs = check_key_and_build_configs([authority?, certificate?, key?], check_key)?;
        if let Some(rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) = configs.rejection
        {
            let [_, certificate, _] = &configs.files;
            warn!("{} has expired: renew it", certificate.path.display());
        }
        Ok(Self(Arc::new(Mutex::new(State {
            was_accepted: configs.rejection.is_none(),
            configs,
            check_key,
            refusal: None,
        }))))
    }

    /// The configuration for one outgoing connection, from the files as they are now.
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        self.renew_and_lock_state().configs.client.clone()
    }

    /// The configuration for one incoming connection, from the files as they are now. It requires a
    /// client certificate.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        self.renew_and_lock_state().configs.server.clone()
    }

    /// Begins a session with the server at `HOST:PORT`.
    ///
    /// # Errors
    ///
    /// If the host is neither a DNS name nor an IP address.
    pub fn client(&self, address: &str) -> io::Result<ClientConnection> {
        ClientConnection::new(self.client_config(), server_name(address)?).map_err(io::Error::other)
    }

    /// Like [`client`](Self::client), on a socket that is connected to that server.
    ///
    /// # Errors
    ///
    /// If the host is neither a DNS name nor an IP address.
    pub fn connect(&self, socket: TcpStream, address: &str) -> io::Result<Stream> {
        Stream::encrypted(socket, self.client(address)?.into())
    }

    /// Begins a session with a client.
    ///
    /// # Errors
    ///
    /// If the TLS library fails.
    pub fn server(&self) -> io::Result<ServerConnection> {
        ServerConnection::new(self.server_config()).map_err(io::Error::other)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn renew_and_lock_state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state();
        let refusal = state.renew().err().map(|error| error.to_string());
        if mem::replace(&mut state.refusal, refusal) != state.refusal
            && let Some(reason) = &state.refusal
        {
            warn!(
                "cannot renew TLS credentials ({reason}): the previous ones stay in use until \
                 this is corrected"
            );
        }
        state
    }
}

impl State {
    /// Reloads the files that have changed. Their contents are compared, because a renewal need not
    /// change a file's length or modification time.
    fn renew(&mut self) -> io::Result<()> {
        // Renew the CAs independently of the certificate and key, so that an invalid key pair
        // cannot keep an old CA trusted.
        let before = self.configs.uses.clone();
        let (authority, pair) = (self.renew_authority(), self.renew_pair());
        // If the certificate has lost a name or a role, warn but accept the renewal. The change may
        // be intended, because a host can move and a CA can be withdrawn.
        let lost = Vec::from_iter(before.difference(&self.configs.uses).map(String::as_str));
        if !lost.is_empty() {
            let [authority, certificate, _] =
                self.configs.files.each_ref().map(|it| it.path.display());
            warn!(
                "renewed TLS credentials are in use, but {certificate} with the CAs in {authority} \
                 is no longer valid for {}: if peers rely on that, correct the files",
                lost.join(" and ")
            );
        }
        authority.and(pair)
    }

    fn renew_authority(&mut self) -> io::Result<()> {
        let [old, certificate, key] = &self.configs.files;
        let new = old.read_again()?;
        if new != *old {
            self.configs = Configs::new([new, certificate.clone(), key.clone()])?;
        }
        Ok(())
    }

    fn renew_pair(&mut self) -> io::Result<()> {
        let [authority, certificate, key] = &self.configs.files;
        let files = [
            authority.clone(),
            certificate.read_again()?,
            key.read_again()?,
        ];
        if files == self.configs.files {
            return Ok(());
        }
        let new = check_key_and_build_configs(files, self.check_key)?;
        if let Some(error) = new.rejection.as_ref().filter(|_| self.was_accepted) {
            let (authority, cause) = (authority.path.display(), describe_error(error));
            let cause = format!("the CA in {authority} rejects it: {cause}");
            return Err(unusable_file_error(&certificate.path, cause));
        }
        self.was_accepted = new.rejection.is_none();
        self.configs = new;
        Ok(())
    }
}

fn check_key_and_build_configs(files: [PemFile; 3], check_key: KeyCheck) -> io::Result<Configs> {
    let [.., key] = &files;
    check_key(&key.path).map_err(|error| unusable_file_error(&key.path, error))?;
    Configs::new(files)
}

#[cfg(unix)]
fn check_private(key: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt;

    let others_may_enter = key.with_file_name(".").metadata()?.mode() & 0o001 != 0;
    let others_may_read = key.metadata()?.mode() & 0o004 != 0;
    if others_may_enter && others_may_read {
        return Err(io::Error::other(
            "all users can read it: use chmod o-r, or `defaultMode: 0440` for a Kubernetes secret",
        ));
    }
    Ok(())
}

#[cfg(not(unix))]
fn check_private(_: &Path) -> io::Result<()> {
    Ok(())
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let paths = self.state().configs.files.clone().map(|file| file.path);
        f.debug_tuple("Tls").field(&paths).finish()
    }
}
