//! Data shared between threads.
#![expect(unsafe_code, reason = "one processor makes sharing safe")]

use core::cell::RefCell;

use crate::preempt::PreemptGuard;

/// A cell for data that threads share. Preemption is disabled during each access, which makes the
/// access exclusive.
#[derive(Debug, Default)]
pub(crate) struct Shared<T>(RefCell<T>);

// SAFETY: the data is accessible only through `with`. The closure runs without preemption and must
// not block, so it finishes before any other thread runs.
unsafe impl<T: Send> Sync for Shared<T> {}

impl<T> Shared<T> {
    pub(crate) const fn new(data: T) -> Self {
        Self(RefCell::new(data))
    }

    /// Calls `f` with exclusive access to the data. `f` must not block.
    pub(crate) fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        let _guard = PreemptGuard::new();
        f(&mut self.0.borrow_mut())
    }
}
