//! Lets a device's threads wake the session.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::task::Wake;

use rustix::event::{EventfdFlags, eventfd};
use rustix::io::{read, write};

/// An eventfd that is readable from a wake-up until it is cleared.
#[derive(Debug)]
pub(super) struct EventFdWaker(OwnedFd);

impl EventFdWaker {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(eventfd(
            0,
            EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK,
        )?))
    }

    pub(super) fn clear(&self) {
        // This fails only if the eventfd is already clear.
        let _ = read(&self.0, &mut [0; 8]);
    }
}

impl Wake for EventFdWaker {
    fn wake(self: Arc<Self>) {
        // This fails only if the counter is full, and the eventfd is then readable.
        let _ = write(&self.0, &1_u64.to_ne_bytes());
    }
}

impl AsFd for EventFdWaker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
