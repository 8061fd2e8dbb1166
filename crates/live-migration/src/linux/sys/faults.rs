//! Missing-page faults during post-copy, handled with userfaultfd.

use std::io;
use std::os::fd::OwnedFd;

use linux_raw_sys::general::{
    UFFD_EVENT_PAGEFAULT, UFFD_FEATURE_MISSING_SHMEM, UFFDIO_REGISTER_MODE_MISSING, uffd_msg,
    uffdio_copy, uffdio_range, uffdio_zeropage,
};
use linux_raw_sys::ioctl;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::io::Errno;

use super::ram::Region;
use super::{Accesses, GuestRam, opcode, open, register, unregister, update};
use crate::PageRange;

/// Catches accesses to missing pages with userfaultfd.
#[derive(Debug)]
pub(in crate::linux) struct Faults {
    fd: OwnedFd,
    stop: OwnedFd,
    ram: GuestRam,
}

impl Faults {
    /// Whether the kernel permits this user to handle missing-page faults with userfaultfd.
    pub(in crate::linux) fn are_allowed() -> bool {
        open(UFFD_FEATURE_MISSING_SHMEM, Accesses::All).is_ok()
    }

    /// Registers guest memory with userfaultfd: from now on, threads block on missing pages.
    pub(in crate::linux) fn watch(ram: &GuestRam) -> io::Result<Self> {
        let fd = open(UFFD_FEATURE_MISSING_SHMEM, Accesses::All)?;
        for region in ram.regions() {
            register(&fd, region, UFFDIO_REGISTER_MODE_MISSING)?;
        }
        Ok(Self {
            fd,
            stop: eventfd(0, EventfdFlags::CLOEXEC)?,
            ram: ram.clone(),
        })
    }

    /// The next pages for which threads wait. `None` after [`stop`](Self::stop) was called.
    pub(in crate::linux) fn wait(&self) -> io::Result<Option<Vec<u64>>> {
        let mut fds = [
            PollFd::new(&self.fd, PollFlags::IN),
            PollFd::new(&self.stop, PollFlags::IN),
        ];
        match poll(&mut fds, None) {
            Err(Errno::INTR) => return Ok(Some(vec![])),
            other => other?,
        };
        if !fds[1].revents().is_empty() {
            return Ok(None);
        }
        let mut buffer = [0_u8; 16 * size_of::<uffd_msg>()];
        let length = match rustix::io::read(&self.fd, &mut buffer) {
            // Another thread has provided the page meanwhile.
            Err(Errno::AGAIN | Errno::INTR) => 0,
            other => other?,
        };
        let messages = buffer[..length].chunks_exact(size_of::<uffd_msg>());
        Ok(Some(
            messages
                .filter_map(|message| self.page_of(message))
                .collect(),
        ))
    }

    /// The page in a `struct uffd_msg`: the event is its first byte, the address its third word.
    fn page_of(&self, message: &[u8]) -> Option<u64> {
        let address = message.get(16..24)?.try_into().ok()?;
        let fault = u32::from(message[0]) == UFFD_EVENT_PAGEFAULT;
        fault.then(|| self.ram.page_at(u64::from_ne_bytes(address)))?
    }

    /// Ends [`wait`](Self::wait) and all waiting: pages without contents are then zero.
    pub(in crate::linux) fn stop(&self) -> io::Result<()> {
        for region in self.ram.regions() {
            unregister(&self.fd, region)?;
        }
        rustix::io::write(&self.stop, &1_u64.to_ne_bytes())?;
        Ok(())
    }

    /// Sets the contents of pages that have none, and wakes waiting threads. Returns the number of
    /// pages: if it is smaller, the next page already has contents.
    pub(in crate::linux) fn place(&self, page: u64, bytes: &[u8]) -> io::Result<usize> {
        let page_size = self.ram.layout(0).page_size as usize;
        let count = u32::try_from(bytes.len() / page_size).expect("few");
        let mut done = 0;
        for (region, offset, len, _) in self.ram.pieces(PageRange { first: page, count }) {
            let copied = self.copy(region, offset, &bytes[done..done + len])?;
            done += copied;
            if copied < len {
                break;
            }
        }
        Ok(done / page_size)
    }

    fn copy(&self, region: &Region, offset: usize, bytes: &[u8]) -> io::Result<usize> {
        let mut done = 0;
        while done < bytes.len() {
            let mut argument = uffdio_copy {
                dst: region.address(offset + done),
                src: bytes[done..].as_ptr().addr() as u64,
                len: (bytes.len() - done) as u64,
                mode: 0,
                copy: 0,
            };
            // SAFETY: the source is `bytes`, and the destination is a range of the same length in
            // the region; no thread has seen its pages without contents yet, and others are not
            // changed.
            let result =
                unsafe { update::<{ opcode(ioctl::UFFDIO_COPY) }, _>(&self.fd, &mut argument) };
            // In case of an error, this is the number of bytes that were copied before it.
            done += usize::try_from(argument.copy).unwrap_or(0);
            if exists(result)? {
                break;
            }
        }
        Ok(done)
    }

    /// Like [`place`](Self::place), with one page of zeros. Returns whether it had no contents.
    pub(in crate::linux) fn place_zero(&self, page: u64) -> io::Result<bool> {
        let (region, offset, _) = self.ram.place(page);
        let mut argument = uffdio_zeropage {
            range: self.one(region, offset),
            mode: 0,
            zeropage: 0,
        };
        while argument.zeropage <= 0 {
            // SAFETY: one page in the region, which no thread has seen yet, or which is not
            // changed.
            let result =
                unsafe { update::<{ opcode(ioctl::UFFDIO_ZEROPAGE) }, _>(&self.fd, &mut argument) };
            if exists(result)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Wakes the threads that wait for the page.
    pub(in crate::linux) fn wake(&self, page: u64) -> io::Result<()> {
        let (region, offset, _) = self.ram.place(page);
        let mut argument = self.one(region, offset);
        // SAFETY: this does not change memory.
        unsafe { update::<{ opcode(ioctl::UFFDIO_WAKE) }, _>(&self.fd, &mut argument) }
    }

    fn one(&self, region: &Region, offset: usize) -> uffdio_range {
        uffdio_range {
            start: region.address(offset),
            len: self.ram.layout(0).page_size.into(),
        }
    }
}

/// Whether a page already had contents. The kernel may also require the call to be repeated.
fn exists(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(false),
        Err(error) if error.raw_os_error() == Some(Errno::EXIST.raw_os_error()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(Errno::AGAIN.raw_os_error()) => Ok(false),
        Err(error) => Err(error),
    }
}
