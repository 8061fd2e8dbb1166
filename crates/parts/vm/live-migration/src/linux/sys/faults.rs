//! Missing-page faults during post-copy, handled with userfaultfd.

use std::io;
use std::os::fd::OwnedFd;

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::io::Errno;
use userfault::{
    Accesses, Pages, UFFD_FEATURE_MISSING_SHMEM, UFFDIO_REGISTER_MODE_MISSING, Userfaultfd,
};

use super::{GuestRam, region_pages, register};
use crate::PageRange;

/// Catches accesses to missing pages with userfaultfd.
#[derive(Debug)]
pub(in crate::linux) struct Faults {
    fd: Userfaultfd,
    stop: OwnedFd,
    ram: GuestRam,
}

impl Faults {
    /// Whether the kernel permits this user to handle missing-page faults with userfaultfd.
    pub(in crate::linux) fn are_allowed() -> bool {
        Userfaultfd::open(UFFD_FEATURE_MISSING_SHMEM, Accesses::All).is_ok()
    }

    /// Registers guest memory with userfaultfd: from now on, threads block on missing pages.
    pub(in crate::linux) fn watch(ram: &GuestRam) -> io::Result<Self> {
        let fd = Userfaultfd::open(UFFD_FEATURE_MISSING_SHMEM, Accesses::All)?;
        register(&fd, ram, UFFDIO_REGISTER_MODE_MISSING)?;
        Ok(Self {
            fd,
            stop: eventfd(0, EventfdFlags::CLOEXEC)?,
            ram: ram.clone(),
        })
    }

    /// Blocks until threads fault on missing pages, and returns those pages. Returns `None` after
    /// [`stop`](Self::stop).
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
        let faults = self.fd.read_faults::<16>()?;
        let pages = faults.filter_map(|fault| self.ram.page_at(fault.address));
        Ok(Some(pages.collect()))
    }

    /// Ends [`wait`](Self::wait) and wakes all blocked threads. Pages that are still missing then
    /// read as zero.
    pub(in crate::linux) fn stop(&self) -> io::Result<()> {
        for region in self.ram.regions() {
            self.fd.unregister(region_pages(region))?;
        }
        rustix::io::write(&self.stop, &1_u64.to_ne_bytes())?;
        Ok(())
    }

    /// Fills missing pages and wakes the threads that wait for them. Returns the number of pages
    /// filled. A short count means that the next page was already present.
    pub(in crate::linux) fn fill_missing_pages(
        &self,
        page: u64,
        bytes: &[u8],
    ) -> io::Result<usize> {
        let page_size = self.ram.layout(0).page_size as usize;
        let count = u32::try_from(bytes.len() / page_size).expect("few");
        let mut done = 0;
        for (region, offset, len, _) in self.ram.split_by_region(PageRange { first: page, count }) {
            let start = region.address(offset);
            // SAFETY: the destination is a registered range of the same length. The call fills only
            // missing pages, which no thread has read yet, and leaves present pages unchanged.
            let copied = unsafe { self.fd.copy(start, &bytes[done..done + len]) }?;
            done += copied;
            if copied < len {
                break;
            }
        }
        Ok(done / page_size)
    }

    /// Like [`fill_missing_pages`](Self::fill_missing_pages), with one page of zeros. Returns
    /// whether it was missing.
    pub(in crate::linux) fn place_zero(&self, page: u64) -> io::Result<bool> {
        // SAFETY: the range is one registered page. If it is missing, no thread has read it yet,
        // and if it is present, the call leaves it unchanged.
        Ok(unsafe { self.fd.zero(self.host_range(page)) }?)
    }

    /// Wakes the threads that wait for the page.
    pub(in crate::linux) fn wake(&self, page: u64) -> io::Result<()> {
        Ok(self.fd.wake(self.host_range(page))?)
    }

    fn host_range(&self, page: u64) -> Pages {
        let (region, offset, _) = self.ram.locate_page(page);
        Pages {
            start: region.address(offset),
            len: self.ram.layout(0).page_size.into(),
        }
    }
}
