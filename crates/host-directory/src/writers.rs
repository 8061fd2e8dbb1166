//! Finds out whether any process has a file open for writing.

#![expect(unsafe_code, reason = "neither rustix nor nix has leases")]

use std::fs::File;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc;
use rustix::fs::fstatfs;

const F_SETSIG: libc::c_int = 10;
/// NFS, CIFS and SMB2, which also refuse a lease if their server has delegated none.
const DELEGATING_FILE_SYSTEMS: [i128; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// Whether a descriptor or a shared mapping of any process can write to `file`, which must be open
/// only for reading. It is closed.
///
/// This asks for a read lease. The result is `false` if Linux cannot tell: for another user's file
/// without `CAP_LEASE`, and on network file systems.
#[must_use]
pub fn has_writers(file: File) -> bool {
    let set = |command, value: libc::c_int| {
        // SAFETY: The descriptor is open, and both commands take an integer.
        Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
    };
    // A writer that arrives now breaks the lease, whose default signal would end this process.
    let lease = set(F_SETSIG, libc::SIGURG).and_then(|_| set(libc::F_SETLEASE, libc::F_RDLCK));
    lease == Err(Errno::EAGAIN)
        && fstatfs(file).is_ok_and(|it| !DELEGATING_FILE_SYSTEMS.contains(&it.f_type.into()))
}
