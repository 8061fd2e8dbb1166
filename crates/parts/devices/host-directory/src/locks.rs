//! A guest's `flock` and `fcntl` locks, held on the host.

use std::fs::File;
use std::ops::RangeInclusive;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, OFlags, flock};
use rustix::io::{Errno, Result};

use crate::{Export, host};

const LOCKS_MAX: usize = 1 << 14;

/// The family of system calls that a lock belongs to. Locks of different classes never conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum LockClass {
    /// `flock`, which covers the whole file.
    Flock,
    /// `fcntl` and `lockf`.
    Record,
}

/// The type of a lock, ordered from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum LockKind {
    /// `F_UNLCK`.
    Unlocked,
    /// `F_RDLCK`.
    Shared,
    /// `F_WRLCK`.
    Exclusive,
}

/// A lock, or a request for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Lock {
    /// The system call that the lock belongs to.
    pub class: LockClass,
    /// Shared, exclusive, or a request to unlock.
    pub kind: LockKind,
    /// The guest's ID for the process or open file that holds the lock.
    pub owner: u64,
    /// The first byte.
    pub start: u64,
    /// The last byte.
    pub end: u64,
    /// The process that `F_GETLK` reports; 0 for one outside the guest.
    pub pid: u32,
    /// Identifies the open file that the guest used to take the lock.
    pub handle: u64,
}

impl Lock {
    /// The last byte of a lock that extends to the end of any file.
    pub const END: u64 = i64::MAX.cast_unsigned();

    /// A lock on the whole file.
    #[must_use]
    pub fn new(class: LockClass, kind: LockKind, owner: u64) -> Self {
        Self {
            class,
            kind,
            owner,
            start: 0,
            end: Self::END,
            pid: 0,
            handle: 0,
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.class == other.class && self.start <= other.end && other.start <= self.end
    }

    fn check_range(&self) -> Result<()> {
        let is_valid = match self.class {
            LockClass::Flock => (self.start, self.end) == (0, Self::END),
            LockClass::Record => self.start <= self.end && self.end <= Self::END,
        };
        is_valid.then_some(()).ok_or(Errno::INVAL)
    }
}

/// The locks of one guest on one file. No method blocks, and dropping the value releases all.
///
/// Conflicts among the guest's owners are decided here. One open file description holds the union
/// of their locks on the host, which excludes the host's processes and other guests.
#[derive(Debug)]
pub struct FileLocks {
    file: File,
    /// A writable descriptor, to which all record locks move when the first exclusive one is taken.
    /// It is opened lazily, because the host cannot execute a file that is open for writing.
    writable: Option<File>,
    held: Vec<Lock>,
    is_reserved: bool,
}

impl FileLocks {
    /// Prepares to lock `file`.
    ///
    /// # Errors
    ///
    /// See [`Export::reopen`].
    pub fn new(export: &Export, file: &File) -> Result<Self> {
        let file = export
            .reopen(file, OFlags::RDONLY)
            .or_else(|_| export.reopen(file, OFlags::WRONLY))?;
        Ok(Self {
            file,
            writable: None,
            held: Vec::new(),
            is_reserved: false,
        })
    }

    /// The locks that are held.
    #[must_use]
    pub fn held(&self) -> &[Lock] {
        &self.held
    }

    /// Whether [`reserve`](Self::reserve) has succeeded.
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        self.is_reserved
    }

    /// Takes a record lock on the whole file, so that the host and other guests cannot take record
    /// locks until `self` is dropped. If the file is not writable, the lock is shared, so other
    /// processes can still take shared locks.
    ///
    /// # Errors
    ///
    /// `EAGAIN` while the host or another guest has a record lock.
    pub fn reserve(&mut self, export: &Export) -> Result<()> {
        let kind = match self.make_writable(export) {
            Ok(()) => LockKind::Exclusive,
            Err(_) => LockKind::Shared,
        };
        if self
            .host_conflict(&Lock::new(LockClass::Record, LockKind::Exclusive, 0))?
            .is_some()
        {
            return Err(Errno::AGAIN);
        }
        set_record_lock(self.record_lock_file(), kind, 0..=Lock::END)?;
        self.is_reserved = true;
        Ok(())
    }

    /// Returns a lock of another owner in the guest that conflicts with `wanted`.
    #[must_use]
    pub fn guest_conflict(&self, wanted: &Lock) -> Option<Lock> {
        self.held.iter().copied().find(|held| {
            held.owner != wanted.owner
                && held.overlaps(wanted)
                && wanted.kind != LockKind::Unlocked
                && held.kind.max(wanted.kind) == LockKind::Exclusive
        })
    }

    /// Returns a record lock outside the guest that conflicts with `wanted`.
    ///
    /// # Errors
    ///
    /// Returns the errors of `F_GETLK`.
    pub fn host_conflict(&self, wanted: &Lock) -> Result<Option<Lock>> {
        wanted.check_range()?;
        let mut found = to_flock_struct(wanted.kind, wanted.start..=wanted.end);
        fcntl(self.record_lock_file(), FcntlArg::F_OFD_GETLK(&mut found)).map_err(to_lock_errno)?;
        let kind = match found.l_type.into() {
            libc::F_RDLCK => LockKind::Shared,
            libc::F_WRLCK => LockKind::Exclusive,
            _ => return Ok(None),
        };
        let start = found.l_start.cast_unsigned();
        let end = found
            .l_len
            .cast_unsigned()
            .checked_sub(1)
            .map_or(Lock::END, |rest| start + rest);
        Ok(Some(Lock {
            start,
            end,
            ..Lock::new(LockClass::Record, kind, 0)
        }))
    }

    /// Takes, converts or releases a lock.
    ///
    /// # Errors
    ///
    /// `EAGAIN` for a conflict, `EINVAL` for an invalid range, and `ENOLCK` for too many locks.
    pub fn set(&mut self, export: &Export, lock: Lock) -> Result<()> {
        lock.check_range()?;
        if self.held.len() >= LOCKS_MAX && (lock.kind != LockKind::Unlocked || lock.start != 0) {
            return Err(Errno::NOLCK);
        }
        if lock.kind == LockKind::Unlocked {
            return self.unlock(&lock);
        }
        let taken = match lock.class {
            _ if self.guest_conflict(&lock).is_some() => Err(Errno::AGAIN),
            LockClass::Flock if lock.kind == LockKind::Shared => {
                flock(&self.file, FlockOperation::NonBlockingLockShared)
            }
            LockClass::Flock => flock(&self.file, FlockOperation::NonBlockingLockExclusive),
            LockClass::Record if self.is_reserved => Ok(()),
            LockClass::Record => {
                if lock.kind == LockKind::Exclusive {
                    self.make_writable(export)?;
                }
                set_record_lock(self.record_lock_file(), lock.kind, lock.start..=lock.end)
            }
        };
        match taken {
            Ok(()) => self.insert(lock),
            // As in Linux, a failed conversion loses the old lock. Otherwise two concurrent
            // conversions would deadlock.
            Err(_) if lock.class == LockClass::Flock => self.unlock(&lock)?,
            Err(_) => {}
        }
        taken
    }

    /// Releases the locks that `is_released` selects.
    ///
    /// # Errors
    ///
    /// Returns the errors of `fcntl` and `flock`.
    pub fn release(&mut self, is_released: impl Fn(&Lock) -> bool) -> Result<()> {
        let released: Vec<_> = self.held.iter().copied().filter(is_released).collect();
        released.iter().try_for_each(|lock| self.unlock(lock))
    }

    /// Returns the descriptor that holds the record locks on the host.
    fn record_lock_file(&self) -> &File {
        self.writable.as_ref().unwrap_or(&self.file)
    }

    /// Opens a writable descriptor if there is none yet, and moves the existing record locks to it.
    /// Those locks are all shared, so they can be taken on the new descriptor before they are
    /// released on the old one.
    fn make_writable(&mut self, export: &Export) -> Result<()> {
        if self.writable.is_none() {
            export.check_writable(&self.file)?;
            let open = |flags| export.as_root(&[&self.file], || host::reopen(&self.file, flags));
            let file = open(OFlags::RDWR).or_else(|_| open(OFlags::WRONLY))?;
            for lock in self
                .held
                .iter()
                .filter(|lock| lock.class == LockClass::Record)
            {
                set_record_lock(&file, lock.kind, lock.start..=lock.end)?;
            }
            set_record_lock(&self.file, LockKind::Unlocked, 0..=Lock::END)?;
            self.writable = Some(file);
        }
        Ok(())
    }

    fn insert(&mut self, mut lock: Lock) {
        self.remove(&lock);
        self.held.retain(|held| {
            let merges = (held.class, held.owner, held.kind) == (lock.class, lock.owner, lock.kind)
                && (held.end + 1 == lock.start || lock.end + 1 == held.start);
            if merges {
                (lock.start, lock.end) = (lock.start.min(held.start), lock.end.max(held.end));
            }
            !merges
        });
        self.held.push(lock);
    }

    /// Cuts the range of `lock` out of its owner's locks.
    fn remove(&mut self, lock: &Lock) {
        let is_cut = |held: &mut Lock| held.owner == lock.owner && held.overlaps(lock);
        for held in self.held.extract_if(.., is_cut).collect::<Vec<_>>() {
            if held.start < lock.start {
                self.held.push(Lock {
                    end: lock.start - 1,
                    ..held
                });
            }
            if lock.end < held.end {
                self.held.push(Lock {
                    start: lock.end + 1,
                    ..held
                });
            }
        }
    }

    /// Unlocks a range on the host, except for the parts that other owners still hold.
    fn unlock(&mut self, lock: &Lock) -> Result<()> {
        self.remove(lock);
        let others = self.held.iter().filter(|held| held.overlaps(lock));
        let mut kept: Vec<_> = others.map(|held| (held.start, held.end)).collect();
        kept.sort_unstable();
        let mut next = lock.start;
        for (start, end) in kept.into_iter().chain([(lock.end + 1, lock.end)]) {
            match lock.class {
                _ if start <= next => {}
                LockClass::Flock => flock(&self.file, FlockOperation::NonBlockingUnlock)?,
                LockClass::Record if self.is_reserved => {}
                LockClass::Record => {
                    set_record_lock(
                        self.record_lock_file(),
                        LockKind::Unlocked,
                        next..=start - 1,
                    )?;
                }
            }
            next = next.max(end + 1);
        }
        Ok(())
    }
}

fn set_record_lock(file: &File, kind: LockKind, range: RangeInclusive<u64>) -> Result<()> {
    fcntl(file, FcntlArg::F_OFD_SETLK(&to_flock_struct(kind, range)))
        .map(drop)
        .map_err(to_lock_errno)
}

fn to_flock_struct(kind: LockKind, range: RangeInclusive<u64>) -> libc::flock {
    let (start, end) = range.into_inner();
    let kind = match kind {
        LockKind::Unlocked => libc::F_UNLCK,
        LockKind::Shared => libc::F_RDLCK,
        LockKind::Exclusive => libc::F_WRLCK,
    };
    libc::flock {
        l_type: kind.try_into().unwrap_or_default(),
        l_whence: 0,
        l_start: start.cast_signed(),
        l_len: if end == Lock::END {
            0
        } else {
            (end - start + 1).cast_signed()
        },
        l_pid: 0,
    }
}

fn to_lock_errno(error: nix::Error) -> Errno {
    match error {
        nix::Error::EACCES => Errno::AGAIN,
        error => Errno::from_raw_os_error(error as i32),
    }
}
