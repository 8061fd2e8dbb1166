//! `flock` and `fcntl` locks, which the guest shares with the host and other guests.

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use host_directory::{Export, FileLocks, Lock, LockClass, LockKind};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use rustix::io::{Errno, Result};

use super::refresh::{Barrier, Scope};
use super::wire::{self, Fields, append_u64s_then_u32s};
use super::{Directory, POSTPONE};
use crate::Request;

const LK_FLOCK: u32 = 1 << 0;
/// The lock kinds, indexed by the values of `F_RDLCK`, `F_WRLCK` and `F_UNLCK`.
const KINDS: [LockKind; 3] = [LockKind::Shared, LockKind::Exclusive, LockKind::Unlocked];
/// The maximum number of lock waiters. It leaves room in the queue for the request that releases
/// the lock.
const WAITERS_MAX: usize = 768;
/// The longest cycle of waiting owners that is detected, as in Linux.
const DEADLOCK_LENGTH_MAX: usize = 10;
/// The number of retries of a blocked request, about 3 s, after which the user is told what it
/// waits for.
const POLLS_BEFORE_WARNING: u32 = 600;
/// The name suffixes of the shared-memory files of `SQLite` and LMDB. Their locking lets several
/// processes use one mapping at once, which works only within one kernel, so a guest reserves the
/// whole file. The files are recognized by name, because they are locked before the first page
/// fault reveals the mapping.
const SHARED_MEMORY_SUFFIXES: [&[u8]; 3] = [b"-shm", b"lock.mdb", b".mdb-lock"];
/// The bytes that `SQLite` locks. See its "Database File Format", section "The Lock-Byte Page".
const SQLITE_LOCK_BYTES: Range<u64> = 0x4000_0000..0x4000_0200;

#[derive(Debug, Default)]
pub(super) struct Locks {
    /// The locks of each file, by node ID.
    pub(super) files: FxHashMap<u64, FileLocks>,

    blocked: BTreeMap<LockWaiter, Blocked>,
    waiters: LockWaiters,
}

#[derive(Debug)]
struct Blocked {
    node: u64,
    lock: Lock,
    polls: u32,
}

impl Locks {
    pub(super) fn clear(&mut self) {
        self.files.clear();
        self.blocked.clear();
        self.waiters.interrupt_flags().clear();
    }

    pub(super) fn is_reserved(&self, id: u64) -> bool {
        self.files.get(&id).is_some_and(FileLocks::is_reserved)
    }

    /// Returns whether waiting for `wanted` would create a cycle of guest processes that wait for
    /// each other's record locks.
    fn would_deadlock(&self, id: u64, wanted: &Lock) -> bool {
        let holder = |id, lock: &Lock| {
            let held = self.files.get(&id)?.guest_conflict(lock)?;
            (held.class == LockClass::Record).then_some(held.owner)
        };
        let holders = std::iter::successors(holder(id, wanted), |&owner| {
            let blocked = self
                .blocked
                .values()
                .find(|blocked| blocked.lock.owner == owner)?;
            holder(blocked.node, &blocked.lock)
        });
        holders
            .take(DEADLOCK_LENGTH_MAX)
            .any(|owner| owner == wanted.owner)
    }
}

/// A guest thread that waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockWaiter {
    /// The thread's ID in the guest.
    pub pid: u32,
    /// The ID of the thread's lock request.
    pub unique: u64,
}

/// A shared handle to the threads that wait for locks in a [`Directory`].
///
/// Linux's driver sends no INTERRUPT, so a signal does not end a wait for a lock. The signal only
/// changes the thread's state from `S` to `D`, which an agent in the guest can detect and report.
#[derive(Clone, Debug, Default)]
pub struct LockWaiters(Arc<Mutex<BTreeMap<LockWaiter, bool>>>);

impl LockWaiters {
    /// The threads that are waiting now.
    #[must_use]
    pub fn list(&self) -> Vec<LockWaiter> {
        self.interrupt_flags().keys().copied().collect()
    }

    /// Makes the waiter's lock request fail with `EINTR`, if it is still waiting. The thread must
    /// have a pending signal.
    pub fn interrupt(&self, waiter: LockWaiter) {
        if let Some(is_interrupted) = self.interrupt_flags().get_mut(&waiter) {
            *is_interrupted = true;
        }
    }

    /// Locks the map that records whether each waiter was interrupted.
    fn interrupt_flags(&self) -> MutexGuard<'_, BTreeMap<LockWaiter, bool>> {
        self.0.lock()
    }
}

impl Directory {
    /// The threads that wait for locks.
    #[must_use]
    pub fn lock_waiters(&self) -> LockWaiters {
        self.locks.waiters.clone()
    }

    /// Returns the node IDs of the shared-memory files whose lock a guest thread has been waiting
    /// for long enough to warn the user.
    pub(super) fn contended_files(&self) -> impl Iterator<Item = u64> {
        let long = self
            .locks
            .blocked
            .values()
            .filter(|blocked| blocked.polls > POLLS_BEFORE_WARNING);
        long.filter(|blocked| self.needs_reservation(blocked.node, &blocked.lock))
            .map(|blocked| blocked.node)
    }

    /// Handles GETLK, SETLK and SETLKW.
    pub(super) fn lock(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let waiter = LockWaiter {
            pid: request.pid,
            unique: request.unique,
        };
        let polls = self
            .locks
            .blocked
            .remove(&waiter)
            .map_or(0, |old| old.polls.saturating_add(1));
        if self.locks.waiters.interrupt_flags().remove(&waiter) == Some(true) {
            return Err(Errno::INTR);
        }
        let lock = parse(Fields(request.arguments))?;
        let node = self.handles.get(lock.handle)?.node;
        match self.try_lock(request, node, lock, reply) {
            Err(Errno::AGAIN)
                if request.opcode == wire::SETLKW || self.needs_reservation(node, &lock) => {}
            result => return result,
        }
        if self.locks.would_deadlock(node, &lock) {
            return Err(Errno::DEADLK);
        }
        if self.locks.blocked.len() == WAITERS_MAX {
            return Err(Errno::NOLCK);
        }
        self.locks
            .blocked
            .insert(waiter, Blocked { node, lock, polls });
        self.locks.waiters.interrupt_flags().insert(waiter, false);
        Err(POSTPONE)
    }

    pub(super) fn try_lock(
        &mut self,
        request: Request<'_>,
        id: u64,
        lock: Lock,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let unique = request.unique;
        if lock_barrier_scope(&lock) == Scope::Transaction {
            self.update_open_file(id, |file| file.is_sqlite = true);
        }
        if self.is_acquiring(unique) {
            self.await_agent(unique, Barrier::Acquire, lock_barrier_scope(&lock))?;
            if !self.locks.is_reserved(id) {
                return Ok(());
            }
        } else if self.needs_reservation(id, &lock) {
            let (locks, export) = self.file_locks(id)?;
            locks.reserve(export)?;
            self.publish(id);
            self.invalidate_caches_after_grant(unique, &lock)?;
        }
        if request.opcode == wire::GETLK {
            let (locks, _) = self.file_locks(id)?;
            let found = locks.guest_conflict(&lock).or(locks.host_conflict(&lock)?);
            let found = found.unwrap_or_else(|| Lock::new(lock.class, LockKind::Unlocked, 0));
            let kind = KINDS.iter().take_while(|&&kind| kind != found.kind).count();
            append_u64s_then_u32s(
                reply,
                &[found.start, found.end],
                &[kind as u64, found.pid.into()],
            );
            return Ok(());
        }
        if lock.kind != LockKind::Exclusive {
            self.write_back_before_release(unique, id, |held| held.owner == lock.owner)?;
        }
        let (locks, export) = self.file_locks(id)?;
        locks.set(export, lock)?;
        match lock.kind == LockKind::Unlocked || locks.is_reserved() {
            true => Ok(()),
            false => self.invalidate_caches_after_grant(unique, &lock),
        }
    }

    fn needs_reservation(&self, id: u64, lock: &Lock) -> bool {
        let mut names = self.nodes.peek(id).into_iter().flat_map(|node| &node.names);
        lock.class == LockClass::Record
            && lock.kind != LockKind::Unlocked
            && !self.locks.is_reserved(id)
            && names.any(|name| {
                SHARED_MEMORY_SUFFIXES
                    .iter()
                    .any(|end| name.1.ends_with(end))
            })
    }

    /// Invalidates all cached pages after a lock was granted, because a lock may protect any file.
    fn invalidate_caches_after_grant(&mut self, unique: u64, lock: &Lock) -> Result<()> {
        self.guest.state().grants += 1;
        self.await_agent(unique, Barrier::Acquire, lock_barrier_scope(lock))
    }

    /// Postpones the request until the guest has written back its dirty mapped pages, if the
    /// request releases an exclusive lock that the host can see.
    fn write_back_before_release(
        &mut self,
        unique: u64,
        id: u64,
        is_released: impl Fn(&Lock) -> bool,
    ) -> Result<()> {
        let locks = self
            .locks
            .files
            .get(&id)
            .filter(|locks| !locks.is_reserved());
        let held = locks.into_iter().flat_map(FileLocks::held);
        let released = held.filter(|lock| lock.kind == LockKind::Exclusive && is_released(lock));
        let widest = released
            .map(lock_barrier_scope)
            .max_by_key(|scope| *scope == Scope::CachedFiles);
        // When a postponed request is retried, keep waiting: `await_agent` reuses the scope of the
        // first attempt.
        let is_postponed = self.agent.waits.contains_key(&unique);
        match widest.or_else(|| is_postponed.then_some(Scope::Transaction)) {
            Some(scope) => self.await_agent(unique, Barrier::Release, scope),
            None => Ok(()),
        }
    }

    /// Handles FLUSH. Closing any descriptor of a file releases the process's record locks on it.
    pub(super) fn flush(&mut self, request: Request<'_>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (_, owner) = (fields.bytes(16)?, fields.u64()?);
        self.release_locks(request.unique, request.node, |lock| {
            (lock.class, lock.owner) == (LockClass::Record, owner)
        })
    }

    pub(super) fn release_locks(
        &mut self,
        unique: u64,
        id: u64,
        is_released: impl Fn(&Lock) -> bool,
    ) -> Result<()> {
        self.write_back_before_release(unique, id, &is_released)?;
        self.locks
            .files
            .get_mut(&id)
            .map_or(Ok(()), |locks| locks.release(is_released))
    }

    pub(super) fn restore_locks(
        &mut self,
        id: u64,
        is_reserved: bool,
        held: &[Lock],
    ) -> Result<()> {
        if !is_reserved && held.is_empty() {
            return Ok(());
        }
        let (locks, export) = self.file_locks(id)?;
        if is_reserved {
            locks.reserve(export)?;
        }
        held.iter().try_for_each(|&lock| locks.set(export, lock))
    }

    fn file_locks(&mut self, id: u64) -> Result<(&mut FileLocks, &Export)> {
        let locks = match self.locks.files.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let file = self.nodes.descriptor(id)?;
                entry.insert(FileLocks::new(&self.nodes.export, &file)?)
            }
        };
        Ok((locks, &self.nodes.export))
    }
}

/// Returns the files that a lock's barrier covers. `SQLite` changes a database only with `write`,
/// so its transactions need not wait for the agent.
fn lock_barrier_scope(lock: &Lock) -> Scope {
    match SQLITE_LOCK_BYTES.contains(&lock.start) && SQLITE_LOCK_BYTES.contains(&lock.end) {
        true => Scope::Transaction,
        false => Scope::CachedFiles,
    }
}

/// Reads `struct fuse_lk_in`.
fn parse(mut fields: Fields<'_>) -> Result<Lock> {
    let (handle, owner, range) = (fields.u64()?, fields.u64()?, (fields.u64()?, fields.u64()?));
    let kind = *KINDS.get(fields.u32()? as usize).ok_or(Errno::INVAL)?;
    // An `flock` lock belongs to the open file.
    let mut lock = Lock::new(LockClass::Flock, kind, handle);
    (lock.handle, lock.pid) = (handle, fields.u32()?);
    if fields.u32()? & LK_FLOCK == 0 {
        (lock.class, lock.owner, (lock.start, lock.end)) = (LockClass::Record, owner, range);
    }
    Ok(lock)
}
