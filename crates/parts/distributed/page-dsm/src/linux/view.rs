//! The memory mappings and their userfaultfd registration.
//!
//! One memfd is mapped twice. Application threads use the first mapping, where userfaultfd reports
//! every access that is not currently permitted. The service thread uses the second mapping, which
//! is always accessible. Granting and revoking access therefore copies no data.

#![expect(
    unsafe_code,
    reason = "mappings and their registration have no safe interface"
)]

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::null_mut;
use std::sync::atomic::AtomicU64;

use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use userfault::{Accesses, Fault, Pages, Userfaultfd};

use crate::{Access, PageId};

/// The unit of hardware protection.
pub(super) const PAGE_SIZE: usize = 4096;
/// Maximum number of faults that one call returns.
pub(super) const FAULTS_MAX: usize = 16;
const WORD: usize = size_of::<AtomicU64>();
/// The address at which every process tries to place the application mapping. It is far from
/// executables, libraries, heaps and stacks.
#[cfg(target_pointer_width = "64")]
const PREFERRED_ADDRESS: usize = 0x2000_0000_0000;
#[cfg(not(target_pointer_width = "64"))]
const PREFERRED_ADDRESS: usize = 0;

/// Memory whose access faults are reported through userfaultfd.
///
/// If each page is split into n subpages, the file is mapped n times in a row for the application.
/// The i-th subpage of a page is accessed through the i-th mapping, which gives each subpage its
/// own protection.
#[derive(Debug)]
pub(super) struct Mapping {
    user: *mut u8,
    service: *mut u8,
    length: usize,
    parts: usize,
    faults: Userfaultfd,
    file: OwnedFd,
}

// SAFETY: the pointers refer to mappings that live as long as the `Mapping`, and all accesses to
// them are atomic.
unsafe impl Send for Mapping {}
// SAFETY: all accesses to the mappings are atomic.
unsafe impl Sync for Mapping {}

const FEATURES: u32 = userfault::UFFD_FEATURE_MISSING_SHMEM
    | userfault::UFFD_FEATURE_MINOR_SHMEM
    | userfault::UFFD_FEATURE_WP_HUGETLBFS_SHMEM
    | userfault::UFFD_FEATURE_POISON;
const MODES: u32 = userfault::UFFDIO_REGISTER_MODE_MISSING
    | userfault::UFFDIO_REGISTER_MODE_MINOR
    | userfault::UFFDIO_REGISTER_MODE_WP;

impl Mapping {
    /// Maps `pages` zeroed pages of `parts` subpages each. The first access to each of them faults.
    /// If `signals` is set, faults raise SIGBUS instead of being queued on the userfaultfd.
    pub(super) fn new(pages: usize, parts: usize, signals: bool) -> io::Result<Self> {
        let length = pages.checked_mul(PAGE_SIZE).filter(|&length| length > 0);
        let length = length.ok_or(io::ErrorKind::InvalidInput)?;
        let total_length = length
            .checked_mul(parts)
            .ok_or(io::ErrorKind::InvalidInput)?;
        let file = memfd_create("page-dsm", MemfdFlags::CLOEXEC)?;
        ftruncate(&file, u64::try_from(length).map_err(io::Error::other)?)?;
        let signals = if signals {
            userfault::UFFD_FEATURE_SIGBUS
        } else {
            0
        };
        let faults = Userfaultfd::open(FEATURES | signals, Accesses::UserMode)?;
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let start = std::ptr::without_provenance_mut(PREFERRED_ADDRESS);
        // SAFETY: this creates a new mapping. The address is only a hint, so the kernel picks a
        // different address if it is in use.
        let user = unsafe { mmap(start, total_length, protection, MapFlags::SHARED, &file, 0)? };
        // SAFETY: this creates a new mapping at an address that the kernel chooses.
        let service = unsafe { mmap(null_mut(), length, protection, MapFlags::SHARED, &file, 0) };
        let view = Self {
            user: user.cast(),
            service: service.unwrap_or(null_mut()).cast(),
            length,
            parts,
            faults,
            file,
        };
        service?;
        for part in 1..parts {
            let start = view.user.wrapping_add(part * length).cast();
            let flags = MapFlags::SHARED | MapFlags::FIXED;
            // SAFETY: this replaces a part of the mapping created above, which is not in use yet.
            unsafe { mmap(start, length, protection, flags, &view.file, 0)? };
        }
        let pages = userfault_range(view.user, total_length);
        // SAFETY: the range is the application mapping that `view` owns. Its users expect that an
        // access may block or fail.
        unsafe { view.faults.register(pages, MODES) }?;
        // A forked child does not take part in the protocol, so it must not inherit the mappings.
        for (start, length) in [(view.user, total_length), (view.service, length)] {
            // SAFETY: the mappings of this process are unchanged.
            unsafe { madvise(start.cast(), length, Advice::LinuxDontFork)? };
        }
        Ok(view)
    }

    /// Returns the application mapping, in which the whole region appears `parts` times.
    pub(super) fn words(&self) -> &[AtomicU64] {
        let count = self.length / WORD * self.parts;
        // SAFETY: the mapping holds `count` words, is aligned, and lives as long as `self`. Other
        // processes and the service thread also access it atomically. An access that is not
        // currently permitted blocks.
        unsafe { std::slice::from_raw_parts(self.user.cast(), count) }
    }

    /// Returns the service mapping, which is always accessible.
    pub(super) fn contents(&self) -> &[AtomicU64] {
        // SAFETY: the service mapping has this length, is aligned, lives as long as `self`, and is
        // only accessed atomically.
        unsafe { std::slice::from_raw_parts(self.service.cast(), self.length / WORD) }
    }

    /// Returns the memfd that backs the region, which peers use for one-sided reads.
    pub(super) fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Returns the userfaultfd descriptor, which is readable while faults are pending.
    pub(super) fn userfault_fd(&self) -> BorrowedFd<'_> {
        self.faults.as_fd()
    }

    /// Reads up to [`FAULTS_MAX`] pending faults.
    pub(super) fn next_faults(&self) -> io::Result<Vec<(PageId, Access)>> {
        let faults = self.faults.read_faults::<FAULTS_MAX>()?;
        faults.map(|fault| self.decode_fault(fault)).collect()
    }

    fn decode_fault(&self, fault: Fault) -> io::Result<(PageId, Access)> {
        let access = if fault.is_write {
            Access::Write
        } else {
            Access::Read
        };
        let address = usize::try_from(fault.address).ok();
        let page = address.and_then(|address| self.page_at(address));
        Ok((page.ok_or(io::ErrorKind::InvalidData)?, access))
    }

    /// Returns the page that contains `address`, or `None` if the address is outside the
    /// application mapping.
    pub(super) fn page_at(&self, address: usize) -> Option<PageId> {
        let index = address.checked_sub(self.user.addr())? / PAGE_SIZE;
        let pages = self.length / PAGE_SIZE;
        let page = index % pages * self.parts + index / pages;
        let is_inside = index < pages * self.parts;
        u32::try_from(page).ok().filter(|_| is_inside).map(PageId)
    }

    /// Maps a page that was inaccessible to application threads.
    pub(super) fn map(&self, page: PageId, is_writable: bool) -> rustix::io::Result<()> {
        self.faults.map_cached(self.range_of(page), is_writable)
    }

    /// Sets or clears write protection on a mapped page.
    pub(super) fn protect(&self, page: PageId, is_writable: bool) -> rustix::io::Result<()> {
        self.faults.set_writable(self.range_of(page), is_writable)
    }

    /// Makes a page inaccessible to application threads.
    pub(super) fn unmap(&self, page: PageId) -> rustix::io::Result<()> {
        let start = self.address_of(page).cast();
        // SAFETY: the page belongs to this mapping of a shared file, whose contents are unchanged.
        unsafe { madvise(start, PAGE_SIZE, Advice::LinuxDontNeed) }
    }

    /// Makes threads that wait for the page retry their access.
    pub(super) fn wake(&self, page: PageId) -> rustix::io::Result<()> {
        self.faults.wake(self.range_of(page))
    }

    /// Poisons the page, so that all further accesses raise SIGBUS.
    pub(super) fn poison(&self, page: PageId) -> rustix::io::Result<()> {
        // Clear write protection first. A page that was read-only leaves a write-protection marker
        // in the page table, which must be removed before the page can be poisoned.
        self.protect(page, true)?;
        self.faults.poison(self.range_of(page))
    }

    fn address_of(&self, page: PageId) -> *mut u8 {
        let page = usize::try_from(page.0).unwrap_or(usize::MAX);
        let (page, part) = (page / self.parts, page % self.parts);
        assert!(page < self.length / PAGE_SIZE, "the protocol checks pages");
        self.user
            .wrapping_add(part * self.length + page * PAGE_SIZE)
    }

    fn range_of(&self, page: PageId) -> Pages {
        userfault_range(self.address_of(page), PAGE_SIZE)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: all slices were borrowed from `self`, and no longer exist.
        let _ = unsafe { munmap(self.user.cast(), self.length * self.parts) };
        if !self.service.is_null() {
            // SAFETY: all slices were borrowed from `self`, and no longer exist.
            let _ = unsafe { munmap(self.service.cast(), self.length) };
        }
    }
}

fn userfault_range(start: *mut u8, length: usize) -> Pages {
    let number = |value| u64::try_from(value).unwrap_or(u64::MAX);
    Pages {
        start: number(start.addr()),
        len: number(length),
    }
}
