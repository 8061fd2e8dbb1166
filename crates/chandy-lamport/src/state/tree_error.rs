//! Errors of state on disk.

use std::io;

use super::file::StateError;
use super::tree::KEY_MAX;
use crate::schema::SchemaError;

/// Errors of state on disk.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    /// A key whose encoding is longer than trees accept.
    #[error("a key of {0} bytes; the maximum is {KEY_MAX}")]
    LongKey(usize),
    /// A key of a group that this state does not have.
    #[error("a key of group {0}, which belongs to another task")]
    Elsewhere(u32),
    /// A file of a snapshot, or a value on disk, with invalid contents.
    #[error("damaged state")]
    Damaged(#[from] StateError),
    /// The directory is in use, or cannot be created or emptied.
    #[error("cannot open or clear the state directory")]
    Folder(#[from] io::Error),
    /// An error of the tree, such as a full disk, or a [refused type](Self::schema_error).
    #[error("the tree of the state")]
    Tree(#[from] fjall::Error),
}

impl TreeError {
    /// The cause, if the type of a key or value cannot be migrated or read back.
    #[must_use]
    pub fn schema_error(&self) -> Option<&SchemaError> {
        match self {
            Self::Tree(fjall::Error::Io(error)) => error.get_ref()?.downcast_ref(),
            _ => None,
        }
    }
}

impl From<SchemaError> for TreeError {
    fn from(error: SchemaError) -> Self {
        match error {
            SchemaError::Damaged(error) => Self::Damaged(error),
            other => Self::Tree(fjall::Error::Io(io::Error::other(other))),
        }
    }
}
