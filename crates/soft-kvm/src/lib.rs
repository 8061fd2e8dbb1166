#![doc = include_str!("../README.md")]
#![expect(
    clippy::cast_possible_truncation,
    reason = "KVM's structures have lengths and numbers in words of many sizes"
)]

// The layers, from the top: `transport`, `requests`, `vm`, `devices`, `sys`. Each imports only from
// those below.
mod devices;
mod requests;
mod sys;
mod transport;
mod vm;

use std::ffi::c_int;

const VCPUS_MAX: u32 = 32;

/// The return value of an ioctl, or an errno.
type IoctlResult = Result<c_int, c_int>;

/// `EINVAL` unless `is_valid`.
fn require(is_valid: bool) -> IoctlResult {
    if is_valid { Ok(0) } else { Err(libc::EINVAL) }
}

fn errno() -> c_int {
    std::io::Error::last_os_error()
        .raw_os_error()
        .unwrap_or(libc::EIO)
}
