//! Access to the process that has made a request.

use std::ffi::c_int;
use std::fmt::Debug;
use std::os::fd::OwnedFd;

/// The memory and descriptors to which the argument of an ioctl refers.
pub trait Caller: Debug {
    /// Fills `bytes` from `address`, or fails with `EFAULT`.
    fn read(&self, address: u64, bytes: &mut [u8]) -> Result<(), c_int>;

    /// Copies `bytes` to `address`, or fails with `EFAULT`.
    fn write(&self, address: u64, bytes: &[u8]) -> Result<(), c_int>;

    /// Duplicates an eventfd. Fails with `EBADF`, or with `EINVAL` for another kind of file.
    fn eventfd(&self, fd: c_int) -> Result<OwnedFd, c_int>;
}
