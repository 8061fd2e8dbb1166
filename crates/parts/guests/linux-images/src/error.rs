//! The crate's error type.

use std::error::Error as StdError;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use guest_boot::kernel::{GuestError, LoadError};

/// A result with this crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure, with a remedy if one is known.
///
/// `{:#}` also prints the chain of causes on one line.
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// A file or directory of this host cannot be used.
    File {
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// An operation on the host failed.
    Host {
        /// The attempted operation.
        action: String,
        /// The underlying error.
        source: Box<dyn StdError + Send + Sync>,
    },
    /// The host denied a resource, such as a thread or a socket.
    Io(io::Error),
    /// A program, package or kernel module is missing.
    Missing {
        /// A description of the missing item.
        what: String,
        /// The suggested fix; empty if none is known.
        remedy: String,
    },
    /// A file, package or argument is invalid.
    Invalid {
        /// The invalid item.
        what: String,
        /// Why it is invalid.
        reason: String,
    },
    /// An external program failed on the host.
    Program {
        /// The program's name.
        name: String,
        /// The program's error message.
        reason: String,
    },
    /// The guest exited or misbehaved.
    Guest {
        /// A description of the failure.
        reason: String,
        /// The guest's output.
        printed: String,
    },
    /// The guest's VM cannot be built, saved or run.
    Machine(Box<dyn StdError + Send + Sync>),
}

impl Error {
    /// Creates an [`Error::Missing`].
    pub fn missing(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        let (what, remedy) = (what.into(), remedy.into());
        Self::Missing { what, remedy }
    }

    /// Creates an [`Error::Invalid`].
    pub fn invalid(what: impl fmt::Display, reason: impl Into<String>) -> Self {
        let (what, reason) = (what.to_string(), reason.into());
        Self::Invalid { what, reason }
    }

    #[doc(hidden)]
    pub fn random(error: getrandom::Error) -> Self {
        let action = "get random numbers from this host".into();
        let source = error.into();
        Self::Host { action, source }
    }

    /// Creates an [`Error::Program`].
    pub fn program(name: impl Into<String>, reason: impl Into<String>) -> Self {
        let (name, reason) = (name.into(), reason.into());
        Self::Program { name, reason }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, .. } => write!(f, "{}", path.display())?,
            Self::Host { action, .. } => write!(f, "cannot {action}")?,
            Self::Missing { what, remedy } if remedy.is_empty() => f.write_str(what)?,
            Self::Missing { what, remedy } => write!(f, "{what}: {remedy}")?,
            Self::Invalid { what, reason } => write!(f, "{what}: {reason}")?,
            Self::Program { name, reason } => write!(f, "{name}: {reason}")?,
            Self::Guest { reason, printed } if printed.is_empty() => f.write_str(reason)?,
            Self::Guest { reason, printed } => write!(f, "{reason}:\n{printed}")?,
            Self::Io(error) => write!(f, "{error}")?,
            Self::Machine(error) => write!(f, "{error}")?,
        }
        let mut cause = self.source().filter(|_| f.alternate());
        while let Some(error) = cause {
            write!(f, ": {error}")?;
            cause = error.source();
        }
        Ok(())
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self {
            Self::File { source, .. } => Some(source),
            Self::Host { source, .. } => Some(&**source),
            Self::Io(error) => error.source(),
            Self::Machine(error) => error.source(),
            _ => None,
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

macro_rules! impl_from_vm_error {
    ($($error:ty),*) => { $(
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                Self::Machine(error.into())
            }
        }
    )* };
}

impl_from_vm_error!(GuestError, LoadError);
#[cfg(feature = "machine")]
impl_from_vm_error!(
    machine::BuildError,
    machine::snapshot::MachineStateError,
    machine::Unfinished
);

/// Adds context to an error: a path or the attempted operation.
pub trait ErrorContext<T, E> {
    /// Attaches the affected path.
    fn at(self, path: &Path) -> Result<T>
    where
        E: Into<io::Error>;
    /// Attaches the attempted operation.
    fn doing(self, action: impl FnOnce() -> String) -> Result<T>
    where
        E: Into<Box<dyn StdError + Send + Sync>>;
}

impl<T, E> ErrorContext<T, E> for std::result::Result<T, E> {
    fn at(self, path: &Path) -> Result<T>
    where
        E: Into<io::Error>,
    {
        self.map_err(|error| Error::File {
            path: path.to_owned(),
            source: error.into(),
        })
    }

    fn doing(self, action: impl FnOnce() -> String) -> Result<T>
    where
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        self.map_err(|error| Error::Host {
            action: action(),
            source: error.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_their_reason_once() {
        let missing = || io::Error::from(io::ErrorKind::NotFound);
        let error = Err::<(), _>(missing()).at(Path::new("/x")).unwrap_err();
        assert_eq!(error.to_string(), "/x");
        assert_eq!(format!("{error:#}"), format!("/x: {}", missing()));
        // The output is the same through `anyhow`.
        let error = anyhow::Error::from(error);
        assert_eq!(format!("{error:#}"), format!("/x: {}", missing()));
        let error = Error::missing("there is no busybox", "install it");
        assert_eq!(error.to_string(), "there is no busybox: install it");
    }
}
