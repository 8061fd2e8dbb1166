//! Reloads the certificate, key and CA files when they are renewed.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::{fmt, mem};

use parking_lot::{Mutex, MutexGuard};
use rustls::{CertificateError, ClientConfig, ServerConfig};

use crate::config::{Configs, describe_error};
use crate::pem_file::{PemFile, unusable_file_error};

type KeyCheck = fn(&Path) -> io::Result<()>;

/// The certificate and key of one server or client, and the CAs that it trusts. Clones share them.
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
    /// Loads three PEM files: the CAs' certificates, this endpoint's certificate and its key.
    ///
    /// # Errors
    ///
    /// If a file cannot be used. The message names it.
    pub fn load(files: [impl AsRef<Path>; 3]) -> io::Result<Self> {
        Self::load_checked(files, |_| Ok(()))
    }

    /// Like [`load`](Self::load), but the key's file and each renewal of it must pass `check_key`.
    ///
    /// # Errors
    ///
    /// If a file cannot be used, or the check fails. The message names the file.
    pub fn load_checked(files: [impl AsRef<Path>; 3], check_key: KeyCheck) -> io::Result<Self> {
        let [authority, certificate, key] = files.map(|path| PemFile::read(path.as_ref()));
        let configs = check_key_and_build_configs([authority?, certificate?, key?], check_key)?;
        if let Some(rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) = configs.rejection
        {
            let [_, certificate, _] = &configs.files;
            warn(&format!(
                "{} has expired: renew it",
                certificate.path.display()
            ));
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

    /// Returns the contents of the three PEM files that a new connection would use, in the same
    /// order as the arguments of [`load`](Self::load).
    #[must_use]
    pub fn pem(&self) -> [Vec<u8>; 3] {
        self.renew_and_lock_state()
            .configs
            .files
            .clone()
            .map(|file| file.bytes)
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
            warn(&format!(
                "cannot renew TLS credentials ({reason}): the previous ones stay in use until \
                 this is corrected"
            ));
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
            warn(&format!(
                "renewed TLS credentials are in use, but {certificate} with the CAs in {authority} \
                 is no longer valid for {}: if peers rely on that, correct the files",
                lost.join(" and ")
            ));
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

/// Logs a warning, or prints it if the program has no logger. It must not be lost, because the old
/// certificate will expire.
fn warn(text: &str) {
    if log::max_level() == log::LevelFilter::Off {
        let _nowhere_to_report = writeln!(io::stderr(), "warning: {text}");
    } else {
        log::warn!("{text}");
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let paths = self.state().configs.files.clone().map(|file| file.path);
        f.debug_tuple("Tls").field(&paths).finish()
    }
}
