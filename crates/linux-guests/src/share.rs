//! Folders of the host that a guest has.

use std::path::Path;

use machine::virtio_9p::{Folder, Owner};
use rustix::process::{Resource, getegid, geteuid, getrlimit, setrlimit};

use crate::Result;
use crate::error::Named;

/// Lets this process have as many files open as the host allows.
pub fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Whoever has fewer is told when too many are open.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Opens a folder for a guest, whose cache holds many files open.
///
/// # Errors
///
/// When it cannot be opened, with its name.
pub fn open(path: &Path, read_only: bool) -> Result<Folder> {
    raise_file_limit();
    Folder::open(path, read_only).doing(|| format!("share {}", path.display()))
}

/// Like [`open`], but this process's files appear to belong to `shown_as`, and the guest can change
/// their owners without privileges on the host.
///
/// # Errors
///
/// As [`open`].
pub fn open_mapped(path: &Path, read_only: bool, shown_as: Owner) -> Result<Folder> {
    Ok(open(path, read_only)?.with_mapped_owners(host_user(), shown_as))
}

/// Returns this process's effective user and group.
#[must_use]
pub fn host_user() -> Owner {
    Owner {
        uid: geteuid().as_raw(),
        gid: getegid().as_raw(),
    }
}
