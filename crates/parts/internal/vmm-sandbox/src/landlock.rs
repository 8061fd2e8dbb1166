//! Landlock rulesets; see `landlock(7)`.

use std::fs::File;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::{io, mem};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::{check_libc_result, signals};

const WRITE_FILE: u64 = 1 << 1;
const READ_FILE: u64 = 1 << 2;
const READ_DIR: u64 = 1 << 3;
const REMOVE_DIR: u64 = 1 << 4;
const REMOVE_FILE: u64 = 1 << 5;
const MAKE_DIR: u64 = 1 << 7;
const MAKE_REG: u64 = 1 << 8;
const MAKE_SOCK: u64 = 1 << 9;
const MAKE_FIFO: u64 = 1 << 10;
const MAKE_SYM: u64 = 1 << 12;
const REFER: u64 = 1 << 13;
const TRUNCATE: u64 = 1 << 14;
const SCOPE_SIGNAL: u64 = 1 << 1;
const RESTRICT_SELF_TSYNC: u32 = 1 << 3;

/// The access that a process has to a path. No variant permits executing a file or creating a
/// device node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// List directories.
    List,
    /// List directories and read files.
    Read,
    /// Create and overwrite regular files.
    Write,
    /// Remove files.
    Remove,
    /// Read, write, create, move and remove.
    Full,
}

impl Access {
    fn rights(self) -> u64 {
        match self {
            Self::List => READ_DIR,
            Self::Read => READ_DIR | READ_FILE,
            Self::Write => MAKE_REG | WRITE_FILE | TRUNCATE,
            Self::Remove => REMOVE_FILE,
            Self::Full => {
                let names = MAKE_DIR | MAKE_SOCK | MAKE_FIFO | MAKE_SYM | REFER;
                Self::Read.rights() | Self::Write.rights() | names | REMOVE_FILE | REMOVE_DIR
            }
        }
    }
}

/// A version of Landlock's ABI.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Landlock(u64);

impl Landlock {
    /// No Landlock.
    pub const NONE: Self = Self(0);
    /// The first version that lets files move between directories. Added in Linux 5.19.
    pub const RENAMES: Self = Self(2);
    /// The first version that can restrict file truncation. Added in Linux 6.2.
    pub const TRUNCATION: Self = Self(3);
    /// The first version that can restrict sending signals. Added in Linux 6.12.
    pub const SIGNALS: Self = Self(6);
    const THREADS: Self = Self(8);

    /// The version with this number.
    #[must_use]
    pub const fn new(version: u64) -> Self {
        Self(version)
    }

    /// The version's number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The version that this process can use.
    #[must_use]
    pub fn of_host() -> Self {
        const VERSION: u64 = 1;
        // SAFETY: this query accesses no memory.
        let version =
            unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0_u64, 0_u64, VERSION) };
        check_libc_result(version).map_or(Self::NONE, Self)
    }

    pub(crate) fn restrict(self, paths: &[(PathBuf, Access)], all_threads: bool) -> io::Result<()> {
        if self == Self::NONE {
            return Ok(());
        }
        let since = |version, bits| if self >= version { bits } else { 0 };
        // Handle the file system rights up to truncation. The seccomp filter restricts what newer
        // Landlock versions add: ioctls and sockets.
        let handled = (REFER - 1) | since(Self::RENAMES, REFER) | since(Self::TRUNCATION, TRUNCATE);
        let attributes = [handled, 0, since(Self::SIGNALS, SCOPE_SIGNAL)];
        // SAFETY: the kernel only reads `attributes`, and is given its exact size.
        let ruleset = check_libc_result(unsafe {
            libc::syscall(
                libc::SYS_landlock_create_ruleset,
                &raw const attributes,
                size_of_val(&attributes),
                0,
            )
        })?;
        // SAFETY: the descriptor was just created, and has no other owner.
        let ruleset = unsafe { OwnedFd::from_raw_fd(ruleset as RawFd) };
        for (path, access) in paths {
            add_rule(&ruleset, path, access.rights() & handled)?;
        }
        if all_threads && self >= Self::THREADS {
            return restrict_self(ruleset.as_raw_fd(), RESTRICT_SELF_TSYNC);
        }
        if all_threads {
            signals::restrict_other_threads(&ruleset)?;
        }
        restrict_self(ruleset.as_raw_fd(), 0)
    }
}

fn add_rule(ruleset: &OwnedFd, path: &Path, rights: u64) -> io::Result<()> {
    const PATH_BENEATH: u32 = 1;
    #[repr(C, packed)]
    struct PathBeneath(u64, RawFd);

    let file = match rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
        Ok(file) => File::from(file),
        Err(errno @ (Errno::MFILE | Errno::NFILE | Errno::NOMEM)) => return Err(errno.into()),
        Err(_) => return Ok(()),
    };
    let rights = match file.metadata().is_ok_and(|metadata| metadata.is_dir()) {
        true => rights,
        false => rights & (READ_FILE | WRITE_FILE | TRUNCATE),
    };
    let rule = PathBeneath(rights, file.as_raw_fd());
    // SAFETY: the kernel reads a rule of this type.
    let added = check_libc_result(unsafe {
        libc::syscall(
            libc::SYS_landlock_add_rule,
            ruleset.as_raw_fd(),
            PATH_BENEATH,
            &raw const rule,
            0,
        )
    });
    // Keep the file open on procfs and 9p, which replace a file's inode when it is no longer in
    // use. A Landlock rule is attached to an inode, and would be lost with it.
    const V9FS_MAGIC: i64 = 0x0102_1997;
    if rustix::fs::fstatfs(&file)
        .is_ok_and(|about| [rustix::fs::PROC_SUPER_MAGIC, V9FS_MAGIC].contains(&about.f_type))
    {
        mem::forget(file);
    }
    match added {
        // Ignore the errors for a pipe, which needs no rule, and for a file that was granted only
        // directory rights.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EBADFD | libc::ENOMSG)) => Ok(()),
        added => added.map(drop),
    }
}

/// Applies the ruleset to the calling thread. This is async-signal-safe.
pub(crate) fn restrict_self(ruleset: RawFd, flags: u32) -> io::Result<()> {
    // SAFETY: the call accesses no memory.
    check_libc_result(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset, flags) })
        .map(drop)
}
