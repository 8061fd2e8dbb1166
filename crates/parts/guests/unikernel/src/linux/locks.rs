//! The table of file locks for all processes. A `flock` lock belongs to an open file. An `fcntl`
//! lock covers a byte range, and belongs to a process or an open file.

use alloc::vec::Vec;
use core::task::Waker;

use super::tree::Node;
use super::wait_queue::WaitQueue;
use crate::shared::Shared;

/// The owner of a lock. `flock` locks never conflict with `fcntl` locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// The owner of a `flock` lock: an open file, identified by the address of its `OpenFile`.
    Flock(usize),
    /// The owner of an open file description (OFD) lock, identified by the address of its
    /// `OpenFile`.
    OpenFile(usize),
    Process(u32),
}

/// Identifies a file: whether it is on a 9P mount, and its inode number.
pub(super) type FileId = (bool, u64);

#[derive(Clone, Copy, Debug)]
pub(super) struct Lock {
    pub(super) file: FileId,
    pub(super) owner: Owner,
    /// The start and the exclusive end of the locked byte range.
    pub(super) range: [u64; 2],
    pub(super) is_exclusive: bool,
}

static LOCKS: Shared<Vec<Lock>> = Shared::new(Vec::new());
static WAITERS: WaitQueue = WaitQueue::new();

impl Owner {
    fn is_same_family(self, other: Self) -> bool {
        matches!(self, Self::Flock(_)) == matches!(other, Self::Flock(_))
    }
}

impl Lock {
    fn overlaps(&self, other: &Self) -> bool {
        self.file == other.file && self.range[0] < other.range[1] && other.range[0] < self.range[1]
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        let shares = !self.is_exclusive && !other.is_exclusive;
        self.overlaps(other)
            && self.owner != other.owner
            && self.owner.is_same_family(other.owner)
            && !shares
    }
}

pub(super) fn file_id(node: &Node) -> FileId {
    (node.fid().is_some(), node.inode)
}

/// Releases an owner's locks on a range of a file, and wakes the threads that wait for locks.
pub(super) fn release(requested: &Lock) {
    LOCKS.with(|locks| {
        let is_affected =
            |lock: &mut Lock| lock.owner == requested.owner && lock.overlaps(requested);
        let affected: Vec<_> = locks.extract_if(.., is_affected).collect();
        // Unlocking the middle of a range splits the lock in two.
        for lock in affected {
            let before = [lock.range[0], requested.range[0]];
            let after = [requested.range[1], lock.range[1]];
            let left = [before, after].into_iter().filter(|[from, to]| from < to);
            locks.extend(left.map(|range| Lock { range, ..lock }));
        }
    });
    WAITERS.wake_all();
}

/// Returns a lock that conflicts with `requested`, if any.
pub(super) fn find_conflict(requested: &Lock) -> Option<Lock> {
    LOCKS.with(|locks| {
        locks
            .iter()
            .find(|lock| lock.conflicts_with(requested))
            .copied()
    })
}

/// Records a lock, replacing the owner's existing locks in the same range. The caller must have
/// checked for conflicts.
pub(super) fn acquire(requested: Lock) {
    release(&requested);
    LOCKS.with(|locks| locks.push(requested));
}

/// Registers `waker` to be woken when any lock is released.
pub(super) fn register_waker(waker: &Waker) {
    WAITERS.add(waker);
}

/// Releases the locks of an open file that is closed.
pub(super) fn release_for_open_file(open: usize) {
    release_if(|lock| matches!(lock.owner, Owner::Flock(of) | Owner::OpenFile(of) if of == open));
}

/// Releases the locks of a process that has ended.
pub(super) fn release_for_process(number: u32) {
    release_if(|lock| lock.owner == Owner::Process(number));
}

/// Releases all of a process's locks on a file when the process closes it. POSIX requires this even
/// for locks taken through a different descriptor.
pub(super) fn release_on_close(process: u32, node: &Node) {
    let (file, owner) = (file_id(node), Owner::Process(process));
    release_if(|lock| lock.owner == owner && lock.file == file);
}

fn release_if(should_release: impl Fn(&Lock) -> bool) {
    let count = LOCKS.with(|locks| {
        let before = locks.len();
        locks.retain(|lock| !should_release(lock));
        before - locks.len()
    });
    if count > 0 {
        WAITERS.wake_all();
    }
}
