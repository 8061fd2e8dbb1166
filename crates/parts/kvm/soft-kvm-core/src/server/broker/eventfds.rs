//! Obtains the VMM's eventfds. Where `pidfd_getfd` is denied, the broker creates all eventfds
//! itself and keeps a duplicate of each.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::event::{EventfdFlags, eventfd};

use super::Tracee;
use super::call::{Call, Outcome};
use super::thread::Thread;
use crate::server::error::{Error, Result};

#[derive(Debug, Default)]
pub(super) struct Eventfds {
    /// The eventfds that the broker has created, by the kernel's ID, which is unique while one is
    /// open.
    created: BTreeMap<u64, OwnedFd>,
    /// The number of eventfds that were still in use at the last sweep.
    in_use: usize,
}

/// Returns the kernel's ID for the eventfd `fd` of `thread`. Fails with `EINVAL` if the descriptor
/// is not an eventfd.
fn eventfd_id(thread: Thread, fd: i32) -> Result<u64> {
    thread.read_proc_number(&format!("fdinfo/{fd}"), "eventfd-id", 0, 10)
}

fn own_eventfd_id(file: &OwnedFd) -> Result<u64> {
    eventfd_id(Thread(std::process::id().cast_signed()), file.as_raw_fd())
}

impl Eventfds {
    /// Serves `eventfd2`.
    pub(super) fn create(
        &mut self,
        call: &mut Call<'_>,
        threads: &BTreeMap<Thread, Tracee>,
    ) -> Result<Outcome> {
        if self.created.len() > 2 * self.in_use + 256 {
            self.sweep(threads);
        }
        let flags = EventfdFlags::from_bits_retain(call.arguments[1] as u32);
        let event = eventfd(call.arguments[0] as u32, flags | EventfdFlags::CLOEXEC)?;
        let id = own_eventfd_id(&event)?;
        let number = call.install(event.as_fd(), flags.contains(EventfdFlags::CLOEXEC))?;
        self.created.insert(id, event);
        Ok(Outcome::Return(number))
    }

    /// Closes the broker's duplicates of the eventfds that are no longer open in any traced
    /// process.
    fn sweep(&mut self, threads: &BTreeMap<Thread, Tracee>) {
        let mut open = BTreeSet::new();
        for (&process, _) in threads
            .iter()
            .filter(|(thread, tracee)| **thread == tracee.process)
        {
            let entries = fs::read_dir(process.path("fd"))
                .into_iter()
                .flatten()
                .flatten();
            let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            open.extend(numbers.flat_map(|fd| eventfd_id(process, fd)));
        }
        self.created.retain(|id, _| open.contains(id));
        self.in_use = self.created.len();
    }

    /// Duplicates the caller's descriptor `fd`, if it is an eventfd.
    pub(super) fn get(&self, call: &Call<'_>, fd: i32) -> Result<OwnedFd> {
        let id = match eventfd_id(call.thread, fd) {
            Err(Error::Errno(libc::ENOENT)) => Err(libc::EBADF.into()),
            result => result,
        }?;
        if let Some(event) = self.created.get(&id) {
            return Ok(event.try_clone()?);
        }
        let event = call.process.duplicate_fd(fd).map_err(|error| {
            Error::Refused(format!(
                "cannot take the VMM's eventfd ({error}): allow the system call pidfd_getfd"
            ))
        })?;
        // Check again that the file is an eventfd, because another thread may have replaced the
        // descriptor with a file that the VM must not get.
        own_eventfd_id(&event).map(|_| event)
    }
}
