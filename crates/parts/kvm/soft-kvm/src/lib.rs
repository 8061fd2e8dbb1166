#![doc = include_str!("../README.md")]
#![expect(
    clippy::cast_possible_truncation,
    reason = "KVM's structures have lengths and numbers in words of many sizes"
)]

mod allocator;
mod fork;
mod host_kvm;
mod host_memory;
mod interpose;
mod logger;
mod objects;
mod requests;
mod server;

use std::ffi::c_int;

fn errno() -> c_int {
    std::io::Error::last_os_error()
        .raw_os_error()
        .unwrap_or(libc::EIO)
}
