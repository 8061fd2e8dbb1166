//! `/dev/userfaultfd`, to which an administrator can give a user access.

use std::ffi::c_void;
use std::os::fd::{FromRawFd, OwnedFd};

use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl};
use rustix::mm::UserfaultfdFlags;

/// Creates a userfaultfd through the device.
pub(crate) fn create(flags: UserfaultfdFlags) -> rustix::io::Result<OwnedFd> {
    let device = rustix::fs::open(
        "/dev/userfaultfd",
        OFlags::RDWR | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    // SAFETY: the call takes flags, and returns a new descriptor.
    unsafe { ioctl(&device, New(flags)) }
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
