//! Code that uses memory addresses: guest memory, userfaultfd, and the kernel's scan for written
//! pages.

mod faults;
mod ram;
mod scan;
mod soft_dirty;
mod write_log;

pub(super) use faults::Faults;
pub use ram::GuestRam;
pub(super) use scan::populated_pages;
pub use soft_dirty::{DirtyLog, SoftDirty};
pub use write_log::WriteLog;

use std::io;

use userfault::{Pages, Userfaultfd};

use ram::Region;

fn region_pages(region: &Region) -> Pages {
    Pages {
        start: region.address(0),
        len: region.len() as u64,
    }
}

/// Registers all of `ram` with `fd` for faults of kind `mode`.
fn register(fd: &Userfaultfd, ram: &GuestRam, mode: u32) -> io::Result<()> {
    for region in ram.regions() {
        // SAFETY: the memory stays mapped as long as `region` exists. Registration may make
        // accesses block, but does not change the memory's contents.
        unsafe { fd.register(region_pages(region), mode) }?;
    }
    Ok(())
}
