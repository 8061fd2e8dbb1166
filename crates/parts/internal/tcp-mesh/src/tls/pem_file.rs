//! A PEM file, and its contents when it was read.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::{self, Path, PathBuf};

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Maximum size of a PEM file. For comparison, a bundle of all public CAs is about 0.2 MiB.
const BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct PemFile {
    /// The absolute path. Symbolic links are not resolved, because a renewal may replace them.
    pub(super) path: PathBuf,
    pub(super) bytes: Vec<u8>,
    /// Whether this is a regular file. Other files, such as pipes, can be read only once.
    is_regular: bool,
}

impl PemFile {
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        let read = || {
            let (file, mut bytes) = (File::open(path)?, Vec::new());
            let is_regular = file.metadata()?.is_file();
            if file.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > BYTES_MAX {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            Ok(Self {
                path: path::absolute(path)?,
                bytes,
                is_regular,
            })
        };
        read().map_err(|error: io::Error| unusable_file_error(path, error))
    }

    pub(super) fn read_again(&self) -> io::Result<Self> {
        match self.is_regular {
            true => Self::read(&self.path),
            false => Ok(self.clone()),
        }
    }

    /// Parses the certificates in the file. Fails if there are none.
    pub(super) fn certificates(&self) -> io::Result<Vec<CertificateDer<'static>>> {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.bytes).collect();
        let all = all.map_err(|error| match error {
            pem::Error::MissingSectionEnd { .. } => {
                unusable_file_error(&self.path, "the file is truncated")
            }
            error => unusable_file_error(&self.path, error),
        })?;
        match all.is_empty() {
            true => Err(unusable_file_error(&self.path, "no PEM certificate")),
            false => Ok(all),
        }
    }

    pub(super) fn private_key(&self) -> io::Result<PrivateKeyDer<'static>> {
        PrivateKeyDer::from_pem_slice(&self.bytes)
            .map_err(|error| unusable_file_error(&self.path, format_args!("no PEM key ({error})")))
    }
}

pub(super) fn unusable_file_error(file: &Path, cause: impl Display) -> io::Error {
    io::Error::other(format!("{}: {cause}", file.display()))
}
