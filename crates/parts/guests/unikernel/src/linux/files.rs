//! System calls that take paths.

mod cwd;
mod status;

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::{
    AT_FDCWD, AT_REMOVEDIR, AT_SYMLINK_NOFOLLOW, O_CREAT, O_DIRECTORY, O_EXCL, O_LARGEFILE,
    O_NOFOLLOW, O_TRUNC, RENAME_NOREPLACE, S_IFMT,
};
use syscalls::Errno;

use super::Result;
use super::contents::FileContents;
use super::open::OpenFile;
use super::process::Process;
use super::regular::{OpenDevice, RegularFile};
use super::share::{HostFile, SetAttr};
use super::tree::{self, Kind, Node, ResolvedPath};
use crate::shared::Shared;

pub(super) use cwd::{canonicalize, chdir, fchdir, getcwd, set_cwd, umask};
pub(super) use status::{fstat, fstatat, statfs, statx};

/// `AT_FDCWD`: stands for the current directory in place of a descriptor.
pub(super) const CWD_FD: usize = AT_FDCWD.cast_unsigned() as usize;

fn is_cwd_fd(directory: usize) -> bool {
    directory as u32 == AT_FDCWD.cast_unsigned()
}

/// Resolves `path`. A relative path starts at the descriptor `directory`, which may be `AT_FDCWD`.
fn resolve_at(
    process: &Process,
    directory: usize,
    path: &[u8],
    follow_symlink: bool,
) -> Result<ResolvedPath> {
    let from = if path.starts_with(b"/") {
        Vec::new()
    } else if is_cwd_fd(directory) {
        process.fs.with(|fs| fs.cwd.clone())
    } else {
        let open = process.files.get(directory)?;
        let (node, path) = open.object.node().ok_or(Errno::ENOTDIR)?;
        if !node.is_directory() {
            return Err(Errno::ENOTDIR);
        }
        path.to_vec()
    };
    tree::resolve_path(&from, path, follow_symlink)
}

fn lookup_existing(
    process: &Process,
    directory: usize,
    path: &[u8],
    follow_symlink: bool,
) -> Result<Arc<Node>> {
    resolve_at(process, directory, path, follow_symlink)?
        .node
        .ok_or(Errno::ENOENT)
}

pub(super) fn openat(
    process: &Process,
    directory: usize,
    path: usize,
    flags: usize,
    mode: usize,
) -> Result {
    // Always set `O_LARGEFILE`, as Linux does for 64-bit programs.
    let flags = flags as u32 | O_LARGEFILE;
    let mode = cwd::apply_umask(process, mode as u32);
    let path = process.read_c_string(path)?;
    let is_exclusive = flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL;
    let resolved = resolve_at(
        process,
        directory,
        path,
        flags & O_NOFOLLOW == 0 && !is_exclusive,
    )?;
    let node = match resolved.node {
        Some(_) if is_exclusive => return Err(Errno::EEXIST),
        Some(node) => node,
        None if flags & O_CREAT == 0 => return Err(Errno::ENOENT),
        None if path.ends_with(b"/") => return Err(Errno::EISDIR),
        None => {
            if let Some(directory) = resolved.directory.fid() {
                let fid = directory.create(&resolved.name, flags, mode)?;
                let node = directory.look_up(&resolved.name)?.ok_or(Errno::ENOENT)?;
                let created = HostFile::new(Node::from_host_entry(node), resolved.path, fid, flags);
                let created = OpenFile::new(created, flags);
                return process.files.add(created, flags);
            }
            let node = Node::new(Kind::File(Arc::new(FileContents::default())), mode);
            resolved
                .directory
                .insert_entry(&resolved.name, Arc::clone(&node))?;
            node
        }
    };
    let open = match &node.kind {
        Kind::Link(_) => return Err(Errno::ELOOP),
        _ if node.is_directory() && flags & O_CREAT != 0 => return Err(Errno::EISDIR),
        _ if node.is_directory() && flags & 3 != 0 => return Err(Errno::EISDIR),
        _ if !node.is_directory() && flags & O_DIRECTORY != 0 => return Err(Errno::ENOTDIR),
        Kind::Host { fid, .. } => {
            let fid = fid.open(flags)?;
            OpenFile::new(HostFile::new(node, resolved.path, fid, flags), flags)
        }
        Kind::Device(device) => {
            let device = *device;
            OpenFile::new(OpenDevice { device, node }, flags)
        }
        kind => {
            if let Kind::File(contents) = kind
                && flags & O_TRUNC != 0
            {
                contents.resize(0)?;
                node.touch();
            }
            OpenFile::new(RegularFile::new(node, resolved.path, flags), flags)
        }
    };
    process.files.add(open, flags)
}

pub(super) fn getdents(process: &Process, fd: usize, to: usize, length: usize) -> Result {
    let open = process.files.get(fd)?;
    let (node, _) = open.object.node().ok_or(Errno::ENOTDIR)?;
    if !node.is_directory() {
        return Err(Errno::ENOTDIR);
    }
    open.object.read_dir(process.bytes_mut(to, length)?)
}

/// Checks that a path leads to an executable file.
pub(super) fn check_executable(process: &Process, path: &[u8]) -> Result {
    let node = lookup_existing(process, CWD_FD, path, true)?;
    match node.is_directory() || !is_executable(&node)? {
        true => Err(Errno::EACCES),
        false => Ok(0),
    }
}

fn is_executable(node: &Node) -> Result<bool> {
    let mode = match node.fid() {
        Some(fid) => fid.attributes()?.mode,
        None => node.mode.load(Ordering::Relaxed),
    };
    Ok(mode & 0o111 != 0)
}

/// Checks access permissions. Every process is root, so it may read and write any file. It may
/// execute a file only if at least one execute bit is set.
pub(super) fn faccessat(process: &Process, directory: usize, path: usize, wanted: usize) -> Result {
    const X_OK: usize = 1;
    let node = lookup_existing(process, directory, process.read_c_string(path)?, true)?;
    match wanted & X_OK != 0 && !node.is_directory() && !is_executable(&node)? {
        true => Err(Errno::EACCES),
        false => Ok(0),
    }
}

pub(super) fn readlinkat(
    process: &Process,
    directory: usize,
    path: usize,
    to: usize,
    length: usize,
) -> Result {
    let node = lookup_existing(process, directory, process.read_c_string(path)?, false)?;
    let Kind::Link(target) = &node.kind else {
        return Err(Errno::EINVAL);
    };
    let count = target.len().min(length);
    process
        .bytes_mut(to, count)?
        .copy_from_slice(&target[..count]);
    Ok(count)
}

/// Creates a file, directory or link at a path that does not exist yet.
fn create_node(process: &Process, directory: usize, path: usize, kind: Kind, mode: u32) -> Result {
    let resolved = resolve_at(process, directory, process.read_c_string(path)?, false)?;
    if resolved.node.is_some() {
        return Err(Errno::EEXIST);
    }
    if let Some(directory) = resolved.directory.fid() {
        return match kind {
            Kind::Link(target) => directory.symlink(&resolved.name, &target),
            _ => directory.mkdir(&resolved.name, mode),
        };
    }
    resolved
        .directory
        .insert_entry(&resolved.name, Node::new(kind, mode))
}

pub(super) fn mkdirat(process: &Process, directory: usize, path: usize, mode: usize) -> Result {
    let mode = cwd::apply_umask(process, mode as u32);
    create_node(
        process,
        directory,
        path,
        Kind::Directory(Shared::default()),
        mode,
    )
}

pub(super) fn symlinkat(process: &Process, target: usize, directory: usize, path: usize) -> Result {
    let target = process.read_c_string(target)?.to_vec();
    create_node(process, directory, path, Kind::Link(target), 0o777)
}

pub(super) fn linkat(process: &Process, from: [usize; 2], to: [usize; 2]) -> Result {
    let node = lookup_existing(process, from[0], process.read_c_string(from[1])?, false)?;
    let resolved = resolve_at(process, to[0], process.read_c_string(to[1])?, false)?;
    match (node.fid(), resolved.directory.fid()) {
        _ if node.is_directory() => Err(Errno::EPERM),
        _ if resolved.node.is_some() => Err(Errno::EEXIST),
        (Some(file), Some(directory)) => directory.link(file, &resolved.name),
        (Some(_), None) => Err(Errno::EXDEV),
        _ => resolved.directory.insert_entry(&resolved.name, node),
    }
}

pub(super) fn unlinkat(process: &Process, directory: usize, path: usize, flags: usize) -> Result {
    let resolved = resolve_at(process, directory, process.read_c_string(path)?, false)?;
    let node = resolved.node.ok_or(Errno::ENOENT)?;
    if let Some(directory) = resolved.directory.fid() {
        return directory.unlink(&resolved.name, flags as u32 & AT_REMOVEDIR);
    }
    let is_directory = node.is_directory();
    match flags as u32 & AT_REMOVEDIR != 0 {
        true if !is_directory => return Err(Errno::ENOTDIR),
        true if node.fid().is_some() => return Err(Errno::EBUSY),
        true if !node.is_empty_directory() => return Err(Errno::ENOTEMPTY),
        true if resolved.name.is_empty() => return Err(Errno::EBUSY),
        false if is_directory => return Err(Errno::EISDIR),
        _ => {}
    }
    resolved.directory.remove(&resolved.name);
    Ok(0)
}

pub(super) fn renameat(
    process: &Process,
    from: [usize; 2],
    to: [usize; 2],
    flags: usize,
) -> Result {
    let old = resolve_at(process, from[0], process.read_c_string(from[1])?, false)?;
    let new = resolve_at(process, to[0], process.read_c_string(to[1])?, false)?;
    let node = old.node.ok_or(Errno::ENOENT)?;
    if new.node.is_some() && flags as u32 & RENAME_NOREPLACE != 0 {
        return Err(Errno::EEXIST);
    }
    match (old.directory.fid(), new.directory.fid()) {
        (Some(from), Some(to)) => return from.rename(&old.name, to, &new.name),
        (None, None) => {}
        _ => return Err(Errno::EXDEV),
    }
    if node.fid().is_some() {
        return Err(Errno::EBUSY);
    }
    if let Some(target) = &new.node {
        if Arc::ptr_eq(target, &node) {
            return Ok(0);
        }
        let are_directories = [target, &node].map(|node| node.is_directory());
        match are_directories {
            [true, false] => return Err(Errno::EISDIR),
            [false, true] => return Err(Errno::ENOTDIR),
            [true, true] if !target.is_empty_directory() => return Err(Errno::ENOTEMPTY),
            _ => {}
        }
    }
    // A directory cannot be moved into its own subtree.
    if node.is_directory()
        && [&old.path[..], b"/"].concat().as_slice()
            == new.path.get(..=old.path.len()).unwrap_or(b"")
    {
        return Err(Errno::EINVAL);
    }
    old.directory.remove(&old.name);
    new.directory.insert_entry(&new.name, node)
}

pub(super) fn ftruncate(process: &Process, fd: usize, size: usize) -> Result {
    let open = process.files.get(fd)?;
    let (node, _) = open.object.node().ok_or(Errno::EINVAL)?;
    if !open.may_write() {
        return Err(Errno::EINVAL);
    }
    truncate_node(node, size)
}

pub(super) fn truncate(process: &Process, path: usize, size: usize) -> Result {
    let node = lookup_existing(process, CWD_FD, process.read_c_string(path)?, true)?;
    truncate_node(&node, size)
}

fn truncate_node(node: &Node, size: usize) -> Result {
    if size > i64::MAX as usize {
        return Err(Errno::EINVAL);
    }
    let contents = match &node.kind {
        Kind::File(contents) => contents,
        Kind::Host {
            fid,
            is_directory: false,
        } => return fid.set_attr(SetAttr::Size(size as u64)),
        _ if node.is_directory() => return Err(Errno::EISDIR),
        _ => return Err(Errno::EINVAL),
    };
    node.touch();
    contents.resize(size)
}

/// Extends a file to the requested length, if it is shorter.
pub(super) fn fallocate(
    process: &Process,
    fd: usize,
    mode: usize,
    offset: usize,
    length: usize,
) -> Result {
    let end = offset.checked_add(length).ok_or(Errno::EFBIG)?;
    let open = process.files.get(fd)?;
    let (node, _) = open.object.node().ok_or(Errno::ENODEV)?;
    match mode {
        0 if node.size() < end => truncate_node(node, end),
        0 => Ok(0),
        _ => Err(Errno::EOPNOTSUPP),
    }
}

pub(super) fn fchmodat(process: &Process, directory: usize, path: usize, mode: usize) -> Result {
    change_mode(
        &*lookup_existing(process, directory, process.read_c_string(path)?, true)?,
        mode,
    )
}

pub(super) fn fchmod(process: &Process, fd: usize, mode: usize) -> Result {
    match process.files.get(fd)?.object.node() {
        Some((node, _)) => change_mode(node, mode),
        None => Ok(0),
    }
}

fn change_mode(node: &Node, mode: usize) -> Result {
    if let Some(fid) = node.fid() {
        return fid.set_attr(SetAttr::Mode(mode as u32));
    }
    let format = node.mode.load(Ordering::Relaxed) & S_IFMT;
    node.mode
        .store(format | mode as u32 & !S_IFMT, Ordering::Relaxed);
    Ok(0)
}

/// Sets the modification time. The access time is ignored.
pub(super) fn utimensat(
    process: &Process,
    directory: usize,
    path: usize,
    times: usize,
    flags: usize,
) -> Result {
    const UTIME_NOW: u64 = (1 << 30) - 1;
    const UTIME_OMIT: u64 = (1 << 30) - 2;
    let node = if path == 0 {
        let open = process.files.get(directory)?;
        Arc::clone(open.object.node().ok_or(Errno::EINVAL)?.0)
    } else {
        let follows = flags as u32 & AT_SYMLINK_NOFOLLOW == 0;
        lookup_existing(process, directory, process.read_c_string(path)?, follows)?
    };
    let mtime = if times == 0 {
        [0, UTIME_NOW]
    } else {
        process.read::<[u64; 2]>(times + 16)?
    };
    if let Some(fid) = node.fid() {
        return match mtime {
            [_, UTIME_OMIT] => Ok(0),
            [_, UTIME_NOW] => fid.set_attr(SetAttr::Modified(None)),
            [seconds, _] => fid.set_attr(SetAttr::Modified(Some(seconds))),
        };
    }
    match mtime {
        [_, UTIME_OMIT] => {}
        [_, UTIME_NOW] => node.touch(),
        [seconds, _] => node.modified.store(seconds, Ordering::Relaxed),
    }
    Ok(0)
}
