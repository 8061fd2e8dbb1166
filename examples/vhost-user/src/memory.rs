//! Shared memory between two processes, with the function signatures of earlier releases.
#![deprecated = "use `vhost_user::linux::memory`"]

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use anyhow::Result;
use vhost_user::Region;
use vhost_user::linux::memory;

pub use memory::Memory;

/// Maps the memory that a front end shares.
///
/// # Errors
///
/// If a file is shorter than its region.
pub fn map(regions: Vec<(Region, OwnedFd)>) -> Result<Arc<Memory>> {
    Ok(memory::map(regions)?)
}

/// Creates memory to share, and the file that contains it.
///
/// # Errors
///
/// If there is not enough memory.
pub fn shared(size: u64) -> Result<(Arc<Memory>, File)> {
    Ok(memory::shared(size)?)
}
