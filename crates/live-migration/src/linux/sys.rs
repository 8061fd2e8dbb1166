//! Code that uses memory addresses: guest memory, userfaultfd, and the kernel's scan for written
//! pages.

mod faults;
mod ram;
mod scan;
mod soft_dirty;
mod write_log;

pub(super) use faults::Faults;
pub use ram::GuestRam;
pub(super) use scan::populated;
pub use soft_dirty::{DirtyLog, SoftDirty};
pub use write_log::WriteLog;

use std::ffi::c_void;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

use linux_raw_sys::general::{
    UFFD_API, UFFD_USER_MODE_ONLY, uffdio_api, uffdio_range, uffdio_register,
};
use linux_raw_sys::ioctl;
use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, Updater, ioctl as call};
use rustix::mm::{UserfaultfdFlags, userfaultfd};

use ram::Region;

/// The opcode in the type of `rustix`.
const fn opcode(number: u32) -> Opcode {
    number as Opcode
}

/// Calls `OPCODE` of userfaultfd, whose argument is a `T` that the kernel reads and writes.
///
/// # Safety
///
/// `T` must be the argument type of `OPCODE`, and the effects on the memory that `argument` names
/// must be permitted by all users of that memory.
unsafe fn update<const OPCODE: Opcode, T>(fd: &OwnedFd, argument: &mut T) -> io::Result<()> {
    // SAFETY: guaranteed by the caller.
    let updater = unsafe { Updater::<OPCODE, T>::new(argument) };
    // SAFETY: the caller guarantees the argument type, and that the effects on memory are
    // permitted.
    Ok(unsafe { call(fd, updater) }?)
}

/// The accesses that a userfaultfd handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Accesses {
    /// Accesses by the process's own code, which any user may handle.
    UserMode,
    /// Also accesses by the kernel on the process's behalf, such as reads into guest memory. That
    /// needs a privilege, or `/dev/userfaultfd`.
    All,
}

/// A userfaultfd that supports `features`.
fn open(features: u32, accesses: Accesses) -> io::Result<OwnedFd> {
    let flags = UserfaultfdFlags::CLOEXEC | UserfaultfdFlags::NONBLOCK;
    let fd = match accesses {
        Accesses::UserMode => {
            let flags = flags | UserfaultfdFlags::from_bits_retain(UFFD_USER_MODE_ONLY);
            // SAFETY: a descriptor does not affect memory until ranges are registered.
            unsafe { userfaultfd(flags) }?
        }
        Accesses::All => open_device(flags).or_else(|_| {
            // SAFETY: a descriptor does not affect memory until ranges are registered.
            unsafe { userfaultfd(flags) }
        })?,
    };
    let mut api = uffdio_api {
        api: UFFD_API.into(),
        features: features.into(),
        ioctls: 0,
    };
    // SAFETY: this does not refer to memory.
    unsafe { update::<{ opcode(ioctl::UFFDIO_API) }, _>(&fd, &mut api) }?;
    Ok(fd)
}

/// Creates a userfaultfd through the device, to which an administrator can give a user access.
fn open_device(flags: UserfaultfdFlags) -> rustix::io::Result<OwnedFd> {
    let device = rustix::fs::open(
        "/dev/userfaultfd",
        OFlags::RDWR | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    // SAFETY: the call takes flags, and returns a new descriptor.
    unsafe { call(&device, New(flags)) }
}

/// The `USERFAULTFD_IOC_NEW` ioctl, which creates a userfaultfd.
struct New(UserfaultfdFlags);

// SAFETY: the argument is a number, and the result is a descriptor that only this process owns.
unsafe impl Ioctl for New {
    type Output = OwnedFd;

    const IS_MUTATING: bool = false;

    fn opcode(&self) -> Opcode {
        rustix::ioctl::opcode::none(0xaa, 0)
    }

    fn as_ptr(&mut self) -> *mut c_void {
        std::ptr::without_provenance_mut(self.0.bits() as usize)
    }

    unsafe fn output_from_ptr(output: IoctlOutput, _: *mut c_void) -> rustix::io::Result<OwnedFd> {
        // SAFETY: the ioctl returned a new descriptor, which nothing else owns.
        Ok(unsafe { OwnedFd::from_raw_fd(output) })
    }
}

fn range(region: &Region) -> uffdio_range {
    uffdio_range {
        start: region.address(0),
        len: region.len() as u64,
    }
}

/// Registers `region` with `fd` for faults of kind `mode`.
fn register(fd: &OwnedFd, region: &Region, mode: u32) -> io::Result<()> {
    let mut argument = uffdio_register {
        range: range(region),
        mode: mode.into(),
        ioctls: 0,
    };
    // SAFETY: the region stays mapped as long as it exists. Threads that access it may wait, but
    // will find its contents unchanged.
    unsafe { update::<{ opcode(ioctl::UFFDIO_REGISTER) }, _>(fd, &mut argument) }
}

fn unregister(fd: &OwnedFd, region: &Region) -> io::Result<()> {
    let mut argument = range(region);
    // SAFETY: memory is unchanged; waiting threads continue.
    unsafe { update::<{ opcode(ioctl::UFFDIO_UNREGISTER) }, _>(fd, &mut argument) }
}
