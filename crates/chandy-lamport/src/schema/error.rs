//! Errors of encoding and decoding.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Display;

use crate::StateError;

/// Why values cannot be written or read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaError {
    /// The bytes are not valid.
    #[error(transparent)]
    Damaged(#[from] StateError),
    /// The type has changed in a way that cannot be migrated.
    #[error("`{field}` does not match the stored data: {reason}")]
    Incompatible {
        /// The path to the field, such as `value.balance.cents`.
        field: String,
        /// How the stored type differs from the current one.
        reason: String,
    },
    /// A value cannot be serialized, or its own type cannot read it back.
    #[error(
        "a value of type `{type_name}` cannot be stored and read back ({reason}): make its \
         Serialize and Deserialize implementations agree"
    )]
    Unreadable {
        /// The Rust type.
        type_name: &'static str,
        /// The error of serde.
        reason: String,
    },
}

/// The error that passes through serde. It is boxed to keep results in registers.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Error(Box<SchemaError>);

impl Error {
    #[cold]
    pub(super) fn new(reason: impl Display) -> Self {
        Self(Box::new(SchemaError::Incompatible {
            field: String::new(),
            reason: reason.to_string(),
        }))
    }

    #[cold]
    pub(super) fn damaged() -> Self {
        Self(Box::new(StateError::Form.into()))
    }

    /// Prepends a name to the path of the field.
    #[cold]
    pub(super) fn within(mut self, name: &str) -> Self {
        if let SchemaError::Incompatible { field, .. } = &mut *self.0
            && !name.is_empty()
        {
            let dot = if field.is_empty() { "" } else { "." };
            *field = format!("{name}{dot}{field}");
        }
        self
    }

    pub(super) fn at_root(self, root: &str) -> SchemaError {
        *self.within(root).0
    }

    pub(super) fn unreadable(self, type_name: &'static str) -> SchemaError {
        let reason = match self.at_root("value") {
            SchemaError::Incompatible { field, reason } => format!("`{field}`: {reason}"),
            other => other.to_string(),
        };
        SchemaError::Unreadable { type_name, reason }
    }
}

impl serde::ser::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message)
    }
}

impl serde::de::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message)
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new("the field was not written and needs #[serde(default)]").within(field)
    }
}
