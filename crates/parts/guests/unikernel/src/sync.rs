//! Synchronization primitives for threads.

use alloc::collections::VecDeque;
use core::cell::UnsafeCell;
use core::convert::Infallible;
use core::fmt;
use core::marker::PhantomData;
use core::ops::{Deref, DerefMut};
use core::task::Waker;

pub use alloc::sync::{Arc, Weak};

use crate::shared::Shared;
use crate::thread::{park, waker};

/// A mutual exclusion lock that blocks waiting threads, like `std::sync::Mutex`.
///
/// # Examples
///
/// ```no_run
/// use unikernel::{sync::Mutex, thread};
///
/// static COUNT: Mutex<u32> = Mutex::new(0);
/// thread::spawn(|| *COUNT.lock().unwrap() += 1).join().unwrap();
/// assert_eq!(*COUNT.lock().unwrap(), 1);
/// ```
#[derive(Debug, Default)]
pub struct Mutex<T> {
    state: Shared<State>,
    data: UnsafeCell<T>,
}

#[derive(Debug, Default)]
struct State {
    is_locked: bool,
    waiting: VecDeque<Waker>,
}

/// The result of `lock`, for compatibility with `std`. Locks are never poisoned, because a panic
/// shuts the guest down.
pub type LockResult<T> = Result<T, Infallible>;

/// Gives access to the data of a locked mutex. Dropping the guard unlocks the mutex.
///
/// Threads may share a guard only if they may share the data:
///
/// ```compile_fail
/// fn share<T: Sync>(_: T) {}
/// let lock = unikernel::sync::Mutex::new(core::cell::Cell::new(0));
/// share(lock.lock().unwrap());
/// ```
pub struct MutexGuard<'a, T>(&'a Mutex<T>, PhantomData<&'a mut T>);

#[expect(unsafe_code, reason = "a lock")]
// SAFETY: `state` ensures that one thread at a time has access to the data.
unsafe impl<T: Send> Sync for Mutex<T> {}

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub const fn new(data: T) -> Self {
        Self {
            state: Shared::new(State {
                is_locked: false,
                waiting: VecDeque::new(),
            }),
            data: UnsafeCell::new(data),
        }
    }

    /// Acquires the mutex, blocking until it is available.
    ///
    /// # Errors
    ///
    /// Never fails: see [`LockResult`].
    pub fn lock(&self) -> LockResult<MutexGuard<'_, T>> {
        loop {
            let is_acquired = self.state.with(|state| {
                let is_acquired = !state.is_locked;
                state.is_locked = true;
                if !is_acquired {
                    state.waiting.push_back(waker());
                }
                is_acquired
            });
            if is_acquired {
                return Ok(MutexGuard(self, PhantomData));
            }
            park();
            // After a spurious wake-up, this thread is still in the queue. Remove the entry, or it
            // would consume a wake-up that another waiter needs.
            let own = waker().data();
            self.state
                .with(|state| state.waiting.retain(|waiter| waiter.data() != own));
        }
    }

    /// Consumes the mutex, and returns its data.
    ///
    /// # Errors
    ///
    /// Never fails: see [`LockResult`].
    pub fn into_inner(self) -> LockResult<T> {
        Ok(self.data.into_inner())
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    #[expect(unsafe_code, reason = "a lock")]
    fn deref(&self) -> &T {
        // SAFETY: there is one guard at a time.
        unsafe { &*self.0.data.get() }
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    #[expect(unsafe_code, reason = "a lock")]
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: there is one guard at a time.
        unsafe { &mut *self.0.data.get() }
    }
}

impl<T> Drop for MutexGuard<'_, T> {
    fn drop(&mut self) {
        let next = self.0.state.with(|state| {
            state.is_locked = false;
            state.waiting.pop_front()
        });
        if let Some(next) = next {
            next.wake();
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for MutexGuard<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}
