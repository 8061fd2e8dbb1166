//! `flock` of directories. Linux sends no request for it, so the agent forwards it as an `ioctl`.

use host_directory::{Lock, LockClass, LockKind};
use rustix::io::{Errno, Result};

use super::wire::{Fields, append_u64s_then_u32s};
use super::{Directory, POSTPONE};
use crate::Request;

/// `_IO('v', 0xf0)`, with the operation of `flock` as its argument.
const IOCTL_FLOCK: u32 = 0x76f0;
/// A flag in the ioctl's argument. It is set if `flock` has already returned success to the guest
/// program before this request was sent.
const LATE: u64 = 1 << 8;
const LOCK_SH: u64 = 1;
const LOCK_EX: u64 = 2;
const LOCK_UN: u64 = 8;
/// The open flags `O_APPEND | O_DSYNC | O_NOATIME`. Each agent process keeps a root directory open
/// with these flags, so the release of such a handle shows that an agent has exited.
const AGENT_FLAGS: u32 = 0o1_012_000;
const KILLED: &str = "share-agent was killed in the guest, so flock of a shared directory no longer \
    excludes the host: do not kill it, or lock a file instead";

impl Directory {
    pub(super) fn ioctl(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let (id, mut fields) = (request.node, Fields(request.arguments));
        let (handle, _, command) = (fields.u64()?, fields.u32()?, fields.u32()?);
        if command != IOCTL_FLOCK || !self.nodes.get(id)?.kind.is_dir() {
            return Err(Errno::NOTTY);
        }
        self.repeat_flock(request, handle, fields.u64()?, reply)?;
        // A zeroed `struct fuse_ioctl_out`.
        append_u64s_then_u32s(reply, &[], &[0; 4]);
        Ok(())
    }

    /// Repeats on the host an operation that has succeeded in the guest.
    pub(super) fn repeat_flock(
        &mut self,
        request: Request<'_>,
        handle: u64,
        operation: u64,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let id = request.node;
        let kind = match operation & !LATE {
            LOCK_SH => LockKind::Shared,
            LOCK_EX => LockKind::Exclusive,
            LOCK_UN => LockKind::Unlocked,
            _ => return Err(Errno::INVAL),
        };
        let mut lock = Lock::new(LockClass::Flock, kind, handle);
        lock.handle = handle;
        // Release conflicting locks of this guest. Linux has already granted the new lock, so their
        // holders are about to unlock.
        while let Some(old) = self
            .locks
            .files
            .get(&id)
            .and_then(|locks| locks.guest_conflict(&lock))
        {
            self.release_locks(request.unique, id, |held| held.owner == old.owner)?;
        }
        let result = self.try_lock(request, id, lock, reply);
        if operation & LATE != 0 && result.is_err_and(|error| error != POSTPONE) {
            let path = format!("./{}", self.nodes.path(id));
            self.fail(format!("the guest's lock on the directory {path:?} did not exclude another side; lock a file instead"));
        }
        result
    }

    /// Warns if the agent was killed. Call this only when the guest uses the directory, because a
    /// shutdown also kills the agent, harmlessly.
    pub(super) fn warn_if_agent_is_killed(&mut self) {
        if self.guest.state().is_agent_killed {
            self.warnings.insert(KILLED);
        }
    }

    pub(super) fn release_directory(&mut self, request: Request<'_>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (id, handle) = (request.node, fields.u64()?);
        if id == self.nodes.tree(id)
            && fields
                .u32()
                .is_ok_and(|flags| flags & AGENT_FLAGS == AGENT_FLAGS)
        {
            self.guest.state().is_agent_killed = true;
        }
        self.release_locks(request.unique, id, |lock| lock.handle == handle)?;
        self.remove_listing(handle);
        if self
            .locks
            .files
            .get(&id)
            .is_some_and(|locks| locks.held().is_empty())
        {
            self.locks.files.remove(&id);
        }
        Ok(())
    }
}
