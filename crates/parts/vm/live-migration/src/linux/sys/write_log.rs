//! Records written pages: the kernel write-protects them, and removes the protection at the first
//! write without notifying a process (Linux 6.7).

use std::fs::File;
use std::io;

use userfault::{
    Accesses, UFFD_FEATURE_WP_ASYNC, UFFD_FEATURE_WP_HUGETLBFS_SHMEM, UFFD_FEATURE_WP_UNPOPULATED,
    UFFDIO_REGISTER_MODE_WP, Userfaultfd,
};

use super::scan::{WRITTEN, scan};
use super::{GuestRam, region_pages, register};
use crate::PageSet;

/// A dirty log for any VMM: it records the writes of the whole process to guest memory by vCPUs,
/// devices and KVM. Writes of other processes that share the memory are not recorded.
#[derive(Debug)]
pub struct WriteLog {
    fd: Userfaultfd,
    pagemap: File,
    ram: GuestRam,
}

impl WriteLog {
    /// Logs writes from now on.
    pub fn start(ram: &GuestRam) -> io::Result<Self> {
        let features =
            UFFD_FEATURE_WP_ASYNC | UFFD_FEATURE_WP_UNPOPULATED | UFFD_FEATURE_WP_HUGETLBFS_SHMEM;
        // User-mode access is sufficient. In asynchronous mode, writes by the kernel are recorded
        // without being reported as faults.
        let fd = Userfaultfd::open(features, Accesses::UserMode)?;
        register(&fd, ram, UFFDIO_REGISTER_MODE_WP)?;
        let mut log = Self {
            fd,
            pagemap: super::scan::open_pagemap()?,
            ram: ram.clone(),
        };
        // The first scan write-protects all pages. Discard its result, which has the earlier
        // writes.
        log.take()?;
        Ok(log)
    }

    /// The pages that were written since the last call.
    pub fn take(&mut self) -> io::Result<PageSet> {
        let mut written = PageSet::new(self.ram.layout(0).pages);
        for region in self.ram.regions() {
            scan(&self.pagemap, &self.ram, region, &WRITTEN, &mut written)?;
        }
        Ok(written)
    }
}

impl Drop for WriteLog {
    fn drop(&mut self) {
        for region in self.ram.regions() {
            // Ignore errors, because closing the descriptor also unregisters the memory.
            let _ = self.fd.unregister(region_pages(region));
        }
    }
}
