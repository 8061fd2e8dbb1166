#![doc = include_str!("../README.md")]
#![expect(
    clippy::cast_possible_truncation,
    reason = "KVM's structures have lengths and numbers in words of many sizes"
)]

// The layers, from the top: `server`, `requests`, `vm`, `devices`, `sys`. Each imports only from
// those below.
mod devices;
mod requests;
pub mod server;
mod sys;
mod vm;

use std::ffi::c_int;

pub use requests::argument::{Argument, CopiedArgument};
pub use requests::system::ioctl as system_ioctl;
pub use requests::vcpu::VcpuFile;
pub use requests::{codes, log_rejection};
pub use sys::caller::Caller;
pub use sys::{maps, seccomp, signals};
pub use vm::coalesced_mmio::CoalescedZones;
pub use vm::layout::{Backing, Layout, MappedFile, intersection};
pub use vm::run_page::{RING_OFFSET, RUN_BYTES, RunPage};
pub use vm::{Vm, native, translations};

const VCPUS_MAX: u32 = 32;
/// The exclusive limit of vCPU IDs, which index bitmaps. APIC IDs have gaps where a level of the
/// topology is not a power of two, so KVM also allows four IDs per vCPU.
const VCPU_IDS_MAX: u32 = u128::BITS;

/// The return value of an ioctl, or an errno.
pub type IoctlResult = Result<c_int, c_int>;

/// Returns `EINVAL` unless `is_valid` is true.
fn require(is_valid: bool) -> IoctlResult {
    if is_valid { Ok(0) } else { Err(libc::EINVAL) }
}

fn errno() -> c_int {
    std::io::Error::last_os_error()
        .raw_os_error()
        .unwrap_or(libc::EIO)
}
