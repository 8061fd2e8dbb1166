//! Opens host directories for sharing with a guest.

use std::path::Path;

use linux_images::internal::ErrorContext;
use machine::devices::virtio_9p::{Folder, Owner};
use machine::devices::virtio_fs::Directory;
use rustix::process::{Resource, getegid, geteuid, getrlimit, setrlimit};

use crate::{Result, cache};

/// Raises the soft limit on open files to the hard limit.
pub fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Best effort: a low limit shows up later as `EMFILE`.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Opens a directory for sharing. Raises the file limit, since the guest's cache keeps many files
/// open. The guest cannot change the [`cache`]'s snapshots and translations.
///
/// # Errors
///
/// If the directory cannot be opened.
pub fn open(path: &Path, read_only: bool) -> Result<Folder> {
    raise_file_limit();
    let action = || format!("share {}", path.display());
    let mut directory = Folder::open(path, read_only).doing(action)?;
    for path in cache::protected_directories() {
        directory = directory.with_protected(&path).doing(action)?;
    }
    Ok(directory)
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

/// Like [`open`] or, with `shown_as`, like [`open_mapped`], but for virtio-fs.
///
/// # Errors
///
/// As [`open`].
pub fn open_virtio_fs(path: &Path, read_only: bool, shown_as: Option<Owner>) -> Result<Directory> {
    raise_file_limit();
    let action = || format!("share {}", path.display());
    let mut directory = Directory::open(path, read_only)
        .doing(action)?
        .with_submounts();
    for path in cache::protected_directories() {
        directory = directory.with_protected(&path).doing(action)?;
    }
    let host = host_user();
    Ok(match shown_as {
        Some(guest) => directory.with_mapped_owners((host.uid, host.gid), (guest.uid, guest.gid)),
        None => directory,
    })
}

/// Returns this process's effective user and group.
#[must_use]
pub fn host_user() -> Owner {
    Owner {
        uid: geteuid().as_raw(),
        gid: getegid().as_raw(),
    }
}
