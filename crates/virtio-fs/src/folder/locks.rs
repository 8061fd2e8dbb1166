//! `flock` locks, which the guest shares with the host.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, Result};

use super::Directory;
use super::wire::{self, Fields};
use crate::{RETRY, Request};

const LK_FLOCK: u32 = 1 << 0;
/// Leaves room in the queue for the request that releases the lock.
const WAITERS_MAX: usize = 768;

/// A guest thread that waits in `flock`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockWaiter {
    /// The thread's ID in the guest.
    pub pid: u32,
    /// The ID of its request.
    pub unique: u64,
}

/// A shared handle to the threads that wait for locks in a [`Directory`].
///
/// Linux's driver sends no INTERRUPT, so a signal does not end such a wait. It only changes the
/// thread's state from `S` to `D`, which an agent in the guest can report.
#[derive(Clone, Debug, Default)]
pub struct LockWaiters(Arc<Mutex<BTreeMap<LockWaiter, bool>>>);

impl LockWaiters {
    /// The threads that are waiting now.
    #[must_use]
    pub fn list(&self) -> Vec<LockWaiter> {
        self.interrupted().keys().copied().collect()
    }

    /// Ends a wait with `EINTR`, unless it is over. The thread must have a pending signal.
    pub fn interrupt(&self, waiter: LockWaiter) {
        if let Some(is_interrupted) = self.interrupted().get_mut(&waiter) {
            *is_interrupted = true;
        }
    }

    pub(super) fn clear(&self) {
        self.interrupted().clear();
    }

    /// Whether each waiter is interrupted.
    fn interrupted(&self) -> MutexGuard<'_, BTreeMap<LockWaiter, bool>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Directory {
    /// The threads that wait for locks.
    #[must_use]
    pub fn lock_waiters(&self) -> LockWaiters {
        self.waiters.clone()
    }

    pub(super) fn lock(&mut self, request: Request<'_>) -> Result<()> {
        let waiter = LockWaiter {
            pid: request.pid,
            unique: request.unique,
        };
        let mut waiters = self.waiters.interrupted();
        if waiters.remove(&waiter) == Some(true) {
            return Err(Errno::INTR);
        }
        let mut fields = Fields(request.arguments);
        let (handle, _owner_and_range) = (fields.u64()?, fields.bytes(24)?);
        let (kind, _pid, flags) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let operation = match (flags, kind) {
            (LK_FLOCK, 0) => FlockOperation::NonBlockingLockShared,
            (LK_FLOCK, 1) => FlockOperation::NonBlockingLockExclusive,
            (LK_FLOCK, 2) => FlockOperation::NonBlockingUnlock,
            _ => return Err(Errno::INVAL),
        };
        match flock(&self.handles.get(handle)?.file, operation) {
            Err(Errno::AGAIN) if request.opcode == wire::SETLKW => {
                if waiters.len() == WAITERS_MAX {
                    return Err(Errno::NOLCK);
                }
                waiters.insert(waiter, false);
                Err(Errno::from_raw_os_error(RETRY.into()))
            }
            result => result,
        }
    }
}
