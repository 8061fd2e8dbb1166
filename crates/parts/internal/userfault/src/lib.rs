#![doc = include_str!("../README.md")]
#![cfg(target_os = "linux")]

mod device;

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use linux_raw_sys::general as raw;
pub use raw::{
    UFFD_FEATURE_MINOR_SHMEM, UFFD_FEATURE_MISSING_SHMEM, UFFD_FEATURE_POISON, UFFD_FEATURE_SIGBUS,
    UFFD_FEATURE_WP_ASYNC, UFFD_FEATURE_WP_HUGETLBFS_SHMEM, UFFD_FEATURE_WP_UNPOPULATED,
    UFFDIO_REGISTER_MODE_MINOR, UFFDIO_REGISTER_MODE_MISSING, UFFDIO_REGISTER_MODE_WP,
};
use rustix::io::{Errno, Result};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use rustix::mm::{UserfaultfdFlags, userfaultfd};

/// The requests and flags of `linux/userfaultfd.h`.
const UFFDIO: u8 = 0xaa;
const API: Opcode = opcode::read_write::<raw::uffdio_api>(UFFDIO, 0x3f);
const REGISTER: Opcode = opcode::read_write::<raw::uffdio_register>(UFFDIO, 0);
const UNREGISTER: Opcode = opcode::read::<raw::uffdio_range>(UFFDIO, 1);
const WAKE: Opcode = opcode::read::<raw::uffdio_range>(UFFDIO, 2);
const COPY: Opcode = opcode::read_write::<raw::uffdio_copy>(UFFDIO, 3);
const ZEROPAGE: Opcode = opcode::read_write::<raw::uffdio_zeropage>(UFFDIO, 4);
const WRITEPROTECT: Opcode = opcode::read_write::<raw::uffdio_writeprotect>(UFFDIO, 6);
const CONTINUE: Opcode = opcode::read_write::<raw::uffdio_continue>(UFFDIO, 7);
const POISON: Opcode = opcode::read_write::<raw::uffdio_poison>(UFFDIO, 8);
const WRITEPROTECT_MODE_WP: u64 = 1;
const CONTINUE_MODE_WP: u64 = 2;

/// The accesses that a userfaultfd handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accesses {
    /// Accesses by the process's own code, which any user may handle.
    UserMode,
    /// Also accesses by the kernel on the process's behalf, such as reads into guest memory. That
    /// needs a privilege, or `/dev/userfaultfd`.
    All,
}

/// Whole pages of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pages {
    /// The address of the first page.
    pub start: u64,
    /// The length in bytes.
    pub len: u64,
}

impl From<Pages> for raw::uffdio_range {
    fn from(Pages { start, len }: Pages) -> Self {
        Self { start, len }
    }
}

/// An access for which a thread waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The address of the page.
    pub address: u64,
    /// Whether the thread writes.
    pub is_write: bool,
}

/// A userfaultfd, which is readable while faults are pending. Errors are the kernel's, as
/// `ioctl_userfaultfd(2)` lists them.
#[derive(Debug)]
pub struct Userfaultfd(OwnedFd);

impl Userfaultfd {
    /// Creates a userfaultfd with the `UFFD_FEATURE_*` flags in `features`.
    pub fn open(features: u32, accesses: Accesses) -> Result<Self> {
        let flags = UserfaultfdFlags::CLOEXEC | UserfaultfdFlags::NONBLOCK;
        // SAFETY: a descriptor does not affect memory until ranges are registered.
        let create = |flags| unsafe { userfaultfd(flags) };
        let user_mode = UserfaultfdFlags::from_bits_retain(raw::UFFD_USER_MODE_ONLY);
        let faults = Self(match accesses {
            Accesses::UserMode => create(flags | user_mode)?,
            Accesses::All => device::create(flags).or_else(|_| create(flags))?,
        });
        let mut api = raw::uffdio_api {
            api: raw::UFFD_API.into(),
            features: features.into(),
            ioctls: 0,
        };
        // SAFETY: this does not refer to memory.
        unsafe { faults.request::<API, _>(&mut api) }?;
        Ok(faults)
    }

    /// Handles the kinds of faults that the `UFFDIO_REGISTER_MODE_*` flags in `modes` name.
    ///
    /// # Safety
    ///
    /// The caller must own the mapping, and all its users must tolerate that accesses wait, or
    /// raise `SIGBUS`.
    pub unsafe fn register(&self, pages: Pages, modes: u32) -> Result<()> {
        let mut argument = raw::uffdio_register {
            range: pages.into(),
            mode: modes.into(),
            ioctls: 0,
        };
        // SAFETY: guaranteed by the caller.
        unsafe { self.request::<REGISTER, _>(&mut argument) }
    }

    /// Leaves the faults of `pages` to the kernel again, and wakes the threads that wait for them.
    pub fn unregister(&self, pages: Pages) -> Result<()> {
        // SAFETY: this request does not change the contents of memory.
        unsafe { self.request::<UNREGISTER, raw::uffdio_range>(&mut pages.into()) }
    }

    /// Reads up to `MAX` pending faults.
    pub fn read_faults<const MAX: usize>(&self) -> Result<impl Iterator<Item = Fault> + use<MAX>> {
        const SIZE: usize = size_of::<raw::uffd_msg>();
        let mut messages = [[0_u8; SIZE]; MAX];
        let length = match rustix::io::read(&self.0, messages.as_flattened_mut()) {
            // There may be no pending fault, because another thread may have provided the page
            // since the descriptor was polled.
            Err(Errno::AGAIN | Errno::INTR) => 0,
            other => other?,
        };
        let messages = messages.into_iter().take(length / SIZE);
        Ok(messages.filter_map(|message| {
            // The event is the first byte. A fault has flags and an address in the next two words.
            let word = |index: usize| u64::from_ne_bytes(message.as_chunks().0[index]);
            (u32::from(message[0]) == raw::UFFD_EVENT_PAGEFAULT).then(|| Fault {
                address: word(2),
                is_write: word(1) & u64::from(raw::UFFD_PAGEFAULT_FLAG_WRITE) != 0,
            })
        }))
    }

    /// Makes the threads that wait for `pages` retry their access.
    pub fn wake(&self, pages: Pages) -> Result<()> {
        // SAFETY: this request does not change the contents of memory.
        unsafe { self.request::<WAKE, raw::uffdio_range>(&mut pages.into()) }
    }

    /// Fills the missing pages at `start` with `bytes`, and wakes their threads. Returns the number
    /// of bytes copied. If that is not all, the next page already has contents.
    ///
    /// # Safety
    ///
    /// The caller must have registered the pages, and their users must expect these contents.
    pub unsafe fn copy(&self, start: u64, bytes: &[u8]) -> Result<usize> {
        let mut done = 0;
        while done < bytes.len() {
            let mut argument = raw::uffdio_copy {
                dst: start + done as u64,
                src: bytes[done..].as_ptr().expose_provenance() as u64,
                len: (bytes.len() - done) as u64,
                mode: 0,
                copy: 0,
            };
            // SAFETY: the source is `bytes`, and the caller vouches for the destination.
            let result = unsafe { self.request::<COPY, _>(&mut argument) };
            // After an error, `argument.copy` is either negative or the number of bytes copied
            // before the error.
            done += usize::try_from(argument.copy).unwrap_or(0);
            match result {
                Ok(()) | Err(Errno::AGAIN) => {}
                Err(Errno::EXIST) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    /// Fills one missing page with zeros, and wakes its threads. Returns `false` if it already has
    /// contents.
    ///
    /// # Safety
    ///
    /// As for [`copy`](Self::copy).
    pub unsafe fn zero(&self, page: Pages) -> Result<bool> {
        let mut argument = raw::uffdio_zeropage {
            range: page.into(),
            mode: 0,
            zeropage: 0,
        };
        // SAFETY: guaranteed by the caller.
        match retry_on_eagain(|| unsafe { self.request::<ZEROPAGE, _>(&mut argument) }) {
            Err(Errno::EXIST) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Resolves a minor fault: maps one page that is in the page cache, and wakes its threads.
    pub fn map_cached(&self, page: Pages, is_writable: bool) -> Result<()> {
        let mut argument = raw::uffdio_continue {
            range: page.into(),
            mode: if is_writable { 0 } else { CONTINUE_MODE_WP },
            mapped: 0,
        };
        // SAFETY: the page gets the contents that it would have without a userfaultfd.
        retry_on_eagain(|| unsafe { self.request::<CONTINUE, _>(&mut argument) })
    }

    /// Sets or clears write protection. Clearing it wakes the threads that wait for `pages`.
    pub fn set_writable(&self, pages: Pages, is_writable: bool) -> Result<()> {
        let mut argument = raw::uffdio_writeprotect {
            range: pages.into(),
            mode: if is_writable { 0 } else { WRITEPROTECT_MODE_WP },
        };
        // SAFETY: this request does not change the contents of memory.
        retry_on_eagain(|| unsafe { self.request::<WRITEPROTECT, _>(&mut argument) })
    }

    /// Makes all accesses to one unmapped page raise `SIGBUS`.
    pub fn poison(&self, page: Pages) -> Result<()> {
        let mut argument = raw::uffdio_poison {
            range: page.into(),
            mode: 0,
            updated: 0,
        };
        // SAFETY: the kernel accepts only registered pages, whose users tolerate the signal.
        retry_on_eagain(|| unsafe { self.request::<POISON, _>(&mut argument) })
    }

    /// # Safety
    ///
    /// `T` must be the argument type of `OPCODE`, and the effects on the memory that `argument`
    /// names must be permitted by all users of that memory.
    unsafe fn request<const OPCODE: Opcode, T>(&self, argument: &mut T) -> Result<()> {
        // SAFETY: the caller guarantees the argument type.
        let updater = unsafe { Updater::<OPCODE, T>::new(argument) };
        // SAFETY: the caller guarantees that the effects on memory are permitted.
        unsafe { ioctl(&self.0, updater) }
    }
}

/// Retries `request` while it fails with `EAGAIN`, which the kernel returns while the process's
/// mappings are changing.
fn retry_on_eagain(mut request: impl FnMut() -> Result<()>) -> Result<()> {
    loop {
        match request() {
            Err(Errno::AGAIN) => std::thread::yield_now(),
            result => return result,
        }
    }
}

impl AsFd for Userfaultfd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
