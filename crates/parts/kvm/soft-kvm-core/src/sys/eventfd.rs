//! This library's own reference to an eventfd, so that the VMM may close its descriptor.

use std::ffi::c_int;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, FromRawFd};

use parking_lot::Mutex;

use crate::{Caller, errno};

#[derive(Debug)]
pub(crate) struct EventFd(File);

impl EventFd {
    pub(crate) fn new() -> Result<Self, c_int> {
        // SAFETY: the call has no preconditions.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if fd < 0 {
            return Err(errno());
        }
        // SAFETY: the descriptor was just created, and has no other owner.
        Ok(Self(unsafe { File::from_raw_fd(fd) }))
    }

    /// Takes a reference to an eventfd of the VMM.
    pub(crate) fn duplicate(caller: &dyn Caller, fd: c_int) -> Result<Self, c_int> {
        Ok(Self(caller.eventfd(fd)?.into()))
    }

    pub(crate) fn signal(&self) {
        // The write fails only if the counter is full, in which case it is signalled anyway.
        let _ = (&self.0).write(&1_u64.to_ne_bytes());
    }

    /// Resets the counter; returns whether it was signalled.
    pub(crate) fn take(&self) -> bool {
        (&self.0).read(&mut [0; 8]).is_ok()
    }

    pub(crate) fn pollfd(&self) -> libc::pollfd {
        libc::pollfd {
            fd: self.0.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        }
    }

    /// Whether both descriptors refer to the same eventfd.
    ///
    /// The check toggles `O_APPEND`, which has no effect on an eventfd, and tests whether the other
    /// descriptor shares it. Inodes cannot be compared because all eventfds share one, and
    /// sandboxes forbid `kcmp`.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        static PROBING: Mutex<()> = Mutex::new(());
        let control = |event: &Self, command, flags: c_int| {
            // SAFETY: the descriptor is open, and both commands take an integer.
            unsafe { libc::fcntl(event.0.as_raw_fd(), command, flags) }
        };
        let _probing = PROBING.lock();
        let flags = control(self, libc::F_GETFL, 0);
        if control(other, libc::F_GETFL, 0) != flags {
            return false;
        }
        control(self, libc::F_SETFL, flags ^ libc::O_APPEND);
        let has_followed = control(other, libc::F_GETFL, 0) != flags;
        control(self, libc::F_SETFL, flags);
        has_followed
    }
}
