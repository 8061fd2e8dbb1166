//! Locks.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning: a panic of a closure fails only its task.
pub(crate) fn locked<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
