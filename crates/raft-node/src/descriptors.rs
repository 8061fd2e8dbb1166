//! Divides the process's file descriptors among clients, engines, peers and the node's own files.
//!
//! A new descriptor gets the lowest free number (POSIX.1-2024, XSH 2.6), so its number tells that
//! all lower ones are in use. Each kind of user stays below its own ceiling, which leaves the
//! highest numbers to the log and the snapshots, also if the application takes some.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};

use rustix::process::{Resource, getrlimit};

use crate::disk::SPARE_DESCRIPTORS;

/// What the log, snapshots and transfers may have open at once.
const FOR_FILES: u64 = 32;
const FOR_PEERS: u64 = 32;

/// The users of descriptors, from the first to be refused to the last.
#[derive(Clone, Copy)]
pub(crate) enum User {
    Client,
    Engine,
    /// Also a connection that has not said yet whose it is.
    Peer,
}

impl User {
    pub(crate) fn may_keep(self, descriptor: &impl AsFd) -> bool {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let reserve = match self {
            Self::Client => FOR_FILES + FOR_PEERS + limit / 8,
            Self::Engine => FOR_FILES + FOR_PEERS,
            Self::Peer => FOR_FILES,
        };
        let number = u64::from(descriptor.as_fd().as_raw_fd().unsigned_abs());
        // A low number may also be that of a spare, which the log has given up for its own use.
        let copies = (0..SPARE_DESCRIPTORS).map(|_| descriptor.as_fd().try_clone_to_owned());
        number < limit.saturating_sub(reserve) && copies.collect::<io::Result<Vec<_>>>().is_ok()
    }
}

/// Fails if another engine would take descriptors that the node needs.
pub(crate) fn check_room_for_engine() -> io::Result<()> {
    match File::open("/") {
        Ok(probe) if User::Engine.may_keep(&probe) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        _ => Err(io::Error::other(
            "too few file descriptors are left to open it: raise the limit of open files",
        )),
    }
}
