//! Finds out whether other processes or machines can write to a file.

#![expect(unsafe_code, reason = "neither rustix nor nix has leases")]

use std::fs::File;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc;
use rustix::fs::fstatfs;
use rustix::io::Result;

const F_SETSIG: libc::c_int = 10;
/// NFS, CIFS and SMB2, which also refuse a lease if their server has delegated none.
const DELEGATING_TYPES: [i128; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];
/// Ceph, AFS (two types), 9p, FUSE, Lustre, GFS2 and OCFS2.
const OTHER_REMOTE_TYPES: [i128; 8] = [
    0x00c3_6400,
    0x5346_414f,
    0x6b41_4653,
    0x0102_1997,
    0x6573_5546,
    0x0bd0_0bd0,
    0x0116_1970,
    0x7461_636f,
];

/// Whether `file` is on a network or FUSE file system, where inotify can miss its changes.
///
/// # Errors
///
/// The error of `fstatfs`.
pub fn is_remote(file: &File) -> Result<bool> {
    let kind = fstatfs(file)?.f_type.into();
    Ok(DELEGATING_TYPES.contains(&kind) || OTHER_REMOTE_TYPES.contains(&kind))
}

/// Whether a descriptor or a shared mapping of any process can write to `file`, which must be open
/// only for reading. It is closed.
///
/// This asks for a read lease. The result is `None` if Linux cannot tell, as for another user's
/// file without `CAP_LEASE`. A [remote](is_remote) file is never known to have no writers.
#[must_use]
pub fn has_writers(file: File) -> Option<bool> {
    let set = |command, value: libc::c_int| {
        // SAFETY: The descriptor is open, and both commands take an integer.
        Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
    };
    // A writer that arrives now breaks the lease, whose default signal would end this process.
    let lease = set(F_SETSIG, libc::SIGURG).and_then(|_| set(libc::F_SETLEASE, libc::F_RDLCK));
    let kind = fstatfs(file).ok()?.f_type.into();
    match lease {
        _ if DELEGATING_TYPES.contains(&kind) => None,
        Err(Errno::EAGAIN) => Some(true),
        Ok(_) if !OTHER_REMOTE_TYPES.contains(&kind) => Some(false),
        _ => None,
    }
}
