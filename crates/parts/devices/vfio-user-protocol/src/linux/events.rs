//! Helpers for eventfds.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;

/// Creates a non-blocking eventfd.
pub(super) fn new() -> io::Result<OwnedFd> {
    let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
    Ok(eventfd(0, flags)?)
}

/// Returns whether the counter has been incremented since the last call.
pub(super) fn drain_eventfd(event: &OwnedFd) -> bool {
    let mut count = [0; 8];
    matches!(rustix::io::read(event, &mut count), Ok(8))
}

/// Increments the counter. Errors are ignored: they affect only the client that sent the
/// descriptor.
pub(super) fn signal(event: impl AsFd) {
    let _ = rustix::io::write(event, &1u64.to_ne_bytes());
}

/// Makes a client's descriptor non-blocking. It may be any kind of file, and writing to it must not
/// block.
pub(super) fn make_nonblocking(event: &OwnedFd) -> Result<(), Errno> {
    let flags = fcntl_getfl(event)?;
    fcntl_setfl(event, flags | OFlags::NONBLOCK)
}
