//! Tells the errors of stores apart.

use std::io;
use std::iter::successors;

use object_store::{Error, Result};

/// Turns the error for a missing object into `None`.
///
/// # Errors
///
/// Any other error of `result`.
pub fn optional<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns whether the store refused a request because a right is missing.
#[must_use]
pub fn is_denied(error: &Error) -> bool {
    let causes = successors(Some(error as &dyn std::error::Error), |error| {
        error.source()
    });
    matches!(
        error,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. }
    ) || has_status(error, 401)
        || has_status(error, 403)
        || causes
            .filter_map(|cause| cause.downcast_ref::<io::Error>())
            .any(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

pub(crate) fn is_unsupported(error: &Error) -> bool {
    matches!(
        error,
        Error::NotImplemented { .. } | Error::NotSupported { .. }
    ) || has_status(error, 501)
}

/// For a listing, and for most statuses, `object_store` reveals the status only in its message.
fn has_status(error: &Error, status: u16) -> bool {
    error
        .to_string()
        .contains(&format!("status code: {status} "))
}

pub(crate) fn generic(store: &'static str, message: &str) -> Error {
    Error::Generic {
        store,
        source: message.into(),
    }
}
