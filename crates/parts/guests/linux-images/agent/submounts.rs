//! Repeats the host's mounts inside a shared directory.

use core::ffi::CStr;

use crate::flock::directory_device;
use crate::linux::*;
use crate::shares::{open_root, send};

const ALIAS: &CStr = c".virtio-fs-submount";
const MOVE_MOUNT: i64 = 429;
const MOVE_MOUNT_F_EMPTY_PATH: i64 = 0x4;
const MOVE_MOUNT_T_EMPTY_PATH: i64 = 0x40;

/// Mounts the submount `index` of the share at `mount`, and returns its root. `roots` are those of
/// the share and of its earlier submounts.
pub fn attach(mount: Fd, roots: &[Fd], index: usize) -> Result<Fd> {
    let path = send(roots[0], format_args!("submount {index}"))?;
    let point = syscall!(OPEN_TREE, mount, path.as_c_str(), AT_SYMLINK_NOFOLLOW)?;
    let root = attach_at(point, roots);
    close(point);
    root
}

fn attach_at(point: Fd, roots: &[Fd]) -> Result<Fd> {
    // Skip a file, and a directory that another mount of the guest covers.
    let device = directory_device(point)?;
    if !roots
        .iter()
        .any(|&root| directory_device(root) == Ok(device))
    {
        return Err(EINVAL);
    }
    let automount = syscall!(OPEN_TREE, point, ALIAS)?;
    let root = open_root(automount).and_then(|root| {
        let copy = syscall!(OPEN_TREE, automount, c"", AT_EMPTY_PATH | OPEN_TREE_CLONE)?;
        let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
        let moved = syscall!(MOVE_MOUNT, copy, c"", point, c"", flags);
        close(copy);
        moved.map(|_| root)
    });
    close(automount);
    // The second lookup fails, which makes Linux detach the mount on the alias.
    let _ = syscall!(OPEN_TREE, point, ALIAS).map(close);
    root
}

/// Moves the share `mount` back to `path`, if another share's submount has covered it.
pub fn uncover(mount: Fd, path: &CStr) -> Result<()> {
    let found = syscall!(OPEN_TREE, AT_FDCWD, path)?;
    if directory_device(found) != directory_device(mount) {
        let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
        syscall!(MOVE_MOUNT, mount, c"", found, c"", flags)?;
    }
    close(found);
    Ok(())
}
