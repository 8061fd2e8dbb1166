//! Errors of encoding and decoding.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Display;

use crate::depth::{Depth, TooDeep};

/// Why bytes are not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The bytes begin with another signature.
    #[error("unknown signature or format version")]
    Magic,
    /// The bytes end too early, contain a number that is too large, or have an incompatible type.
    #[error("not well formed")]
    Form,
}

/// Why values cannot be written or read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaError {
    /// The bytes are not valid.
    #[error(transparent)]
    Damaged(#[from] FormatError),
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
    /// A value is past the [limit](crate#limits) on nesting.
    #[error(
        "a value is nested more than {} levels deep: keep its parts in a Vec",
        Depth::MAX
    )]
    TooDeep,
}

/// The error that passes through serde. It is boxed to keep results in registers.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Error(Box<SchemaError>);

impl Error {
    #[cold]
    pub(crate) fn new(reason: impl Display) -> Self {
        Self(Box::new(SchemaError::Incompatible {
            field: String::new(),
            reason: reason.to_string(),
        }))
    }

    #[cold]
    pub(crate) fn corrupt_data() -> Self {
        Self(Box::new(FormatError::Form.into()))
    }

    /// The field at the path `old` may have become the one at `new`.
    pub(crate) fn possibly_renamed_field(old: &str, new: &str) -> Self {
        let name = old.rsplit('.').next().unwrap_or(old);
        let error = Self::new(format_args!(
            "the field is gone and `{new}` is new; a renamed field needs \
             #[serde(alias = \"{name}\")], and other fields must be removed and added in two runs"
        ));
        error.prefix_field_path(old)
    }

    pub(crate) fn is_unknown_variant(&self) -> bool {
        matches!(&*self.0, SchemaError::Incompatible { reason, .. } if reason.starts_with(UNKNOWN))
    }

    /// Prepends a name to the path of the field.
    #[cold]
    pub(crate) fn prefix_field_path(mut self, name: &str) -> Self {
        if let SchemaError::Incompatible { field, .. } = &mut *self.0
            && !name.is_empty()
        {
            let dot = if field.is_empty() { "" } else { "." };
            *field = format!("{name}{dot}{field}");
        }
        self
    }

    /// Prepends `root` to the path of the field, and returns the public error.
    pub(crate) fn into_error_under_root(self, root: &str) -> SchemaError {
        *self.prefix_field_path(root).0
    }

    pub(crate) fn into_unreadable_type_error(self, type_name: &'static str) -> SchemaError {
        let reason = match self.into_error_under_root("value") {
            SchemaError::Incompatible { field, reason } => format!("`{field}`: {reason}"),
            SchemaError::TooDeep => return SchemaError::TooDeep,
            other => other.to_string(),
        };
        SchemaError::Unreadable { type_name, reason }
    }
}

impl From<TooDeep> for Error {
    #[cold]
    fn from(_: TooDeep) -> Self {
        Self(Box::new(SchemaError::TooDeep))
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

    fn unknown_variant(name: &str, _: &[&str]) -> Self {
        Self::new(format_args!(
            "{UNKNOWN} `{name}`; keep it, or rename it with #[serde(alias)]"
        ))
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new("the field was not written and needs #[serde(default)]").prefix_field_path(field)
    }
}

const UNKNOWN: &str = "unknown variant";
