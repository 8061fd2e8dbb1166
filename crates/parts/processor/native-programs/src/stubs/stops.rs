//! Stop notifications. A stub reports a stop with a system call that seccomp forwards to the VMM,
//! whose response resumes the stub.
//!
//! The stub waits in that call until it is answered, so a program cannot report a stop and keep
//! running.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

/// The seccomp notifications by which one stub reports that it has stopped.
#[derive(Debug)]
pub(crate) struct Stops {
    calls: OwnedFd,
    /// The notification ID of the system call in which the stub is blocked.
    call: Option<u64>,
}

impl Stops {
    /// Receives the seccomp notification descriptor that a stub sends when it starts; `None` if
    /// there is none within `limit`.
    pub(crate) fn receive(socket: &OwnedFd, limit: Duration) -> io::Result<Option<Self>> {
        if !wait_until_readable(socket.as_fd(), None, limit)? {
            return Ok(None);
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut files = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let bytes = &mut [IoSliceMut::new(&mut byte)];
        recvmsg(socket, bytes, &mut files, RecvFlags::CMSG_CLOEXEC)?;
        let file = files.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        Ok(file.map(|calls| Self { calls, call: None }))
    }

    /// Waits until the stub has stopped; returns whether it did so within `limit`.
    pub(crate) fn wait(&mut self, limit: Duration) -> io::Result<bool> {
        self.wait_unless(limit, None)
    }

    /// Waits for the stub to stop, without a timeout. Returns false if the wait is interrupted by a
    /// signal or by the stub's exit.
    pub(crate) fn wait_without_timeout(&mut self) -> io::Result<bool> {
        self.call = self.receive_notification()?;
        Ok(self.call.is_some())
    }

    /// Like `wait`, but returns early if the file descriptor `bell` becomes readable.
    pub(crate) fn wait_unless(
        &mut self,
        limit: Duration,
        bell: Option<BorrowedFd<'_>>,
    ) -> io::Result<bool> {
        let end = Instant::now() + limit;
        let mut left = limit;
        while wait_until_readable(self.calls.as_fd(), bell, left)? {
            self.call = self.receive_notification()?;
            if self.call.is_some() {
                return Ok(true);
            }
            // The wait was interrupted by a signal or by the end of the process. Retry with the
            // remaining time.
            left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
        }
        Ok(false)
    }

    /// Resumes the stub. Returns whether it was blocked in its stop call.
    pub(crate) fn resume(&mut self) -> io::Result<bool> {
        let Some(call) = self.call.take() else {
            return Ok(false);
        };
        let answer = libc::seccomp_notif_resp {
            id: call,
            val: 0,
            error: 0,
            flags: 0,
        };
        // SAFETY: the call reads `answer` and keeps no pointer to it.
        let sent = unsafe {
            libc::ioctl(
                self.calls.as_raw_fd(),
                libc::SECCOMP_IOCTL_NOTIF_SEND,
                &raw const answer,
            )
        };
        if sent == 0 {
            return Ok(true);
        }
        match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            error => Err(error),
        }
    }

    fn receive_notification(&self) -> io::Result<Option<u64>> {
        // SAFETY: all zeros is a valid value of this C struct, and the ioctl requires it to be
        // zeroed.
        let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: the call writes to `call` and keeps no pointer to it.
        let taken = unsafe {
            libc::ioctl(
                self.calls.as_raw_fd(),
                libc::SECCOMP_IOCTL_NOTIF_RECV,
                &raw mut call,
            )
        };
        if taken == 0 {
            return Ok(Some(call.id));
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::ENOENT | libc::EINTR) => Ok(None),
            _ => Err(error),
        }
    }
}

/// Waits until `file` or `bell` is readable, for at most `limit`. Returns whether `file` is
/// readable.
fn wait_until_readable(
    file: BorrowedFd<'_>,
    bell: Option<BorrowedFd<'_>>,
    limit: Duration,
) -> io::Result<bool> {
    let end = Instant::now() + limit;
    let mut left = limit;
    loop {
        let timeout = Timespec::try_from(left).map_err(io::Error::other)?;
        let mut files =
            [file, bell.unwrap_or(file)].map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN));
        match poll(&mut files, Some(&timeout)) {
            Ok(_) => return Ok(files[0].revents().contains(PollFlags::IN)),
            Err(rustix::io::Errno::INTR) => left = end.saturating_duration_since(Instant::now()),
            Err(error) => return Err(error.into()),
        }
    }
}
