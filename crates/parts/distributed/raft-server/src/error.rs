//! Why a server cannot start or continue.

use std::error::Error as StdError;
use std::io;

use crate::server::Misplaced;

/// Why a server cannot start or continue, or a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server's data directory or peers belong to another cluster. A restart does not help.
    #[error(transparent)]
    Misplaced(#[from] Misplaced),
    /// Any other failure, such as a disk error, a corrupt file or an address in use.
    #[error(transparent)]
    Failed(Box<dyn StdError + Send + Sync>),
}

impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast() {
            Ok(misplaced) => Self::Misplaced(misplaced),
            Err(error) => Self::Failed(error.into()),
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.into())
    }
}
