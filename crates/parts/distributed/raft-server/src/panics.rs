//! Contains panics in the application's code.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs application code that changes no replicated state, and returns the message of a panic.
///
/// Clients retry a request on the other servers, and all servers run the same code, so such a panic
/// would otherwise stop a majority.
pub(crate) fn contain<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(code)).map_err(|payload| message(&*payload))
}

/// The message is shortened, because it becomes part of a reply.
fn message(payload: &(dyn Any + Send)) -> String {
    const CHARS_MAX: usize = 500;
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
    text.unwrap_or("no message")
        .chars()
        .take(CHARS_MAX)
        .collect()
}
