//! The file locks of all processes. Those of `flock` belong to an open file, and those of `fcntl`
//! to a process or an open file; they cover a range.

use alloc::vec::Vec;
use core::task::Waker;

use super::tree::Node;
use super::watch::Watchers;
use crate::shared::Shared;

/// The owner of a lock. Locks of different kinds of owners do not conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// An open file, identified by its address, with `flock`.
    Whole(usize),
    /// An open file, identified by its address, with a byte-range (OFD) lock.
    Open(usize),
    Process(u32),
}

/// A file: whether it is on the host, and its number there.
pub(super) type File = (bool, u64);

#[derive(Clone, Copy, Debug)]
pub(super) struct Lock {
    pub(super) file: File,
    pub(super) owner: Owner,
    /// The first byte, and the one after the last.
    pub(super) part: [u64; 2],
    pub(super) is_exclusive: bool,
}

static LOCKS: Shared<Vec<Lock>> = Shared::new(Vec::new());
static WAITERS: Watchers = Watchers::new();

impl Owner {
    fn is_like(self, other: Self) -> bool {
        matches!(self, Self::Whole(_)) == matches!(other, Self::Whole(_))
    }
}

impl Lock {
    fn meets(&self, other: &Self) -> bool {
        self.file == other.file && self.part[0] < other.part[1] && other.part[0] < self.part[1]
    }

    fn is_against(&self, other: &Self) -> bool {
        let shares = !self.is_exclusive && !other.is_exclusive;
        self.meets(other) && self.owner != other.owner && self.owner.is_like(other.owner) && !shares
    }
}

pub(super) fn file_of(node: &Node) -> File {
    (node.fid().is_some(), node.number)
}

/// Releases an owner's locks on a range of a file. Waiting owners may get them now.
pub(super) fn release(wanted: &Lock) {
    LOCKS.with(|locks| {
        let is_met = |lock: &mut Lock| lock.owner == wanted.owner && lock.meets(wanted);
        let met: Vec<_> = locks.extract_if(.., is_met).collect();
        for lock in met {
            let before = [lock.part[0], wanted.part[0]];
            let after = [wanted.part[1], lock.part[1]];
            let left = [before, after].into_iter().filter(|[from, to]| from < to);
            locks.extend(left.map(|part| Lock { part, ..lock }));
        }
    });
    WAITERS.wake_all();
}

/// A lock that conflicts with the requested one, if there is any.
pub(super) fn against(wanted: &Lock) -> Option<Lock> {
    LOCKS.with(|locks| locks.iter().find(|lock| lock.is_against(wanted)).copied())
}

/// Takes a lock that does not conflict with any other. It replaces those of its owner in the range.
pub(super) fn take(wanted: Lock) {
    release(&wanted);
    LOCKS.with(|locks| locks.push(wanted));
}

/// Wakes `waker` when a lock is released.
pub(super) fn watch(waker: &Waker) {
    WAITERS.add(waker);
}

/// Releases the locks of an open file that is closed.
pub(super) fn forget_open(open: usize) {
    forget(|lock| matches!(lock.owner, Owner::Whole(of) | Owner::Open(of) if of == open));
}

/// Releases the locks of a process that has ended.
pub(super) fn forget_process(number: u32) {
    forget(|lock| lock.owner == Owner::Process(number));
}

/// A process has closed a file: POSIX requires that this releases all its locks on that file, even
/// those taken through another descriptor.
pub(super) fn forget_closed(process: u32, node: &Node) {
    let (file, owner) = (file_of(node), Owner::Process(process));
    forget(|lock| lock.owner == owner && lock.file == file);
}

fn forget(is_over: impl Fn(&Lock) -> bool) {
    let count = LOCKS.with(|locks| {
        let before = locks.len();
        locks.retain(|lock| !is_over(lock));
        before - locks.len()
    });
    if count > 0 {
        WAITERS.wake_all();
    }
}
