//! System calls that take paths.

mod folder;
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
use super::contents::Contents;
use super::open::Open;
use super::process::Process;
use super::regular::{OpenDevice, Regular};
use super::share::{Change, Opened};
use super::tree::{self, Kind, Node, Place};
use crate::shared::Shared;

pub(super) use folder::{chdir, enter, fchdir, getcwd, umask, whole};
pub(super) use status::{fstat, fstatat, statfs, statx};

/// `AT_FDCWD`: stands for the current directory in place of a descriptor.
pub(super) const HERE: usize = AT_FDCWD.cast_unsigned() as usize;

fn is_here(folder: usize) -> bool {
    folder as u32 == AT_FDCWD.cast_unsigned()
}

/// Resolves a path, relative to the directory with this descriptor.
fn find(process: &Process, folder: usize, path: &[u8], follows_last: bool) -> Result<Place> {
    let from = if path.starts_with(b"/") {
        Vec::new()
    } else if is_here(folder) {
        process.here.with(|here| here.folder.clone())
    } else {
        let open = process.files.get(folder)?;
        let (node, path) = open.object.node().ok_or(Errno::ENOTDIR)?;
        if !node.is_folder() {
            return Err(Errno::ENOTDIR);
        }
        path.to_vec()
    };
    tree::find(&from, path, follows_last)
}

fn existing(
    process: &Process,
    folder: usize,
    path: &[u8],
    follows_last: bool,
) -> Result<Arc<Node>> {
    find(process, folder, path, follows_last)?
        .node
        .ok_or(Errno::ENOENT)
}

pub(super) fn openat(
    process: &Process,
    folder: usize,
    path: usize,
    flags: usize,
    mode: usize,
) -> Result {
    // Linux sets this flag for every file of a 64-bit program.
    let flags = flags as u32 | O_LARGEFILE;
    let mode = folder::permitted(process, mode as u32);
    let path = process.text(path)?;
    let is_exclusive = flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL;
    let place = find(
        process,
        folder,
        path,
        flags & O_NOFOLLOW == 0 && !is_exclusive,
    )?;
    let node = match place.node {
        Some(_) if is_exclusive => return Err(Errno::EEXIST),
        Some(node) => node,
        None if flags & O_CREAT == 0 => return Err(Errno::ENOENT),
        None if path.ends_with(b"/") => return Err(Errno::EISDIR),
        None => {
            if let Some(folder) = place.folder.fid() {
                let fid = folder.create(&place.name, flags, mode)?;
                let node = folder.find(&place.name)?.ok_or(Errno::ENOENT)?;
                let made = Opened::new(Node::shared(node), place.path, fid, flags);
                let made = Open::new(made, flags);
                return process.files.add(made, flags);
            }
            let node = Node::new(Kind::File(Arc::new(Contents::default())), mode);
            place.folder.put(&place.name, Arc::clone(&node))?;
            node
        }
    };
    let open = match &node.kind {
        Kind::Link(_) => return Err(Errno::ELOOP),
        _ if node.is_folder() && flags & O_CREAT != 0 => return Err(Errno::EISDIR),
        _ if node.is_folder() && flags & 3 != 0 => return Err(Errno::EISDIR),
        _ if !node.is_folder() && flags & O_DIRECTORY != 0 => return Err(Errno::ENOTDIR),
        Kind::Shared { fid, .. } => {
            let fid = fid.open(flags)?;
            Open::new(Opened::new(node, place.path, fid, flags), flags)
        }
        Kind::Device(device) => {
            let device = *device;
            Open::new(OpenDevice { device, node }, flags)
        }
        kind => {
            if let Kind::File(contents) = kind
                && flags & O_TRUNC != 0
            {
                contents.resize(0)?;
                node.touch();
            }
            Open::new(Regular::new(node, place.path, flags), flags)
        }
    };
    process.files.add(open, flags)
}

pub(super) fn getdents(process: &Process, number: usize, to: usize, length: usize) -> Result {
    let open = process.files.get(number)?;
    let (node, _) = open.object.node().ok_or(Errno::ENOTDIR)?;
    if !node.is_folder() {
        return Err(Errno::ENOTDIR);
    }
    open.object.list(process.bytes_mut(to, length)?)
}

/// Checks that a path leads to an executable file.
pub(super) fn may_run(process: &Process, path: &[u8]) -> Result {
    let node = existing(process, HERE, path, true)?;
    match node.is_folder() || !is_runnable(&node)? {
        true => Err(Errno::EACCES),
        false => Ok(0),
    }
}

fn is_runnable(node: &Node) -> Result<bool> {
    let mode = match node.fid() {
        Some(fid) => fid.attributes()?.mode,
        None => node.mode.load(Ordering::Relaxed),
    };
    Ok(mode & 0o111 != 0)
}

/// Every process is root: it may read and write every file, but execute only files that are
/// executable for at least one user.
pub(super) fn faccessat(process: &Process, folder: usize, path: usize, wanted: usize) -> Result {
    const TO_RUN: usize = 1;
    let node = existing(process, folder, process.text(path)?, true)?;
    match wanted & TO_RUN != 0 && !node.is_folder() && !is_runnable(&node)? {
        true => Err(Errno::EACCES),
        false => Ok(0),
    }
}

pub(super) fn readlinkat(
    process: &Process,
    folder: usize,
    path: usize,
    to: usize,
    length: usize,
) -> Result {
    let node = existing(process, folder, process.text(path)?, false)?;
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
fn make(process: &Process, folder: usize, path: usize, kind: Kind, mode: u32) -> Result {
    let place = find(process, folder, process.text(path)?, false)?;
    if place.node.is_some() {
        return Err(Errno::EEXIST);
    }
    if let Some(folder) = place.folder.fid() {
        return match kind {
            Kind::Link(target) => folder.make_link(&place.name, &target),
            _ => folder.make_folder(&place.name, mode),
        };
    }
    place.folder.put(&place.name, Node::new(kind, mode))
}

pub(super) fn mkdirat(process: &Process, folder: usize, path: usize, mode: usize) -> Result {
    let mode = folder::permitted(process, mode as u32);
    make(process, folder, path, Kind::Folder(Shared::default()), mode)
}

pub(super) fn symlinkat(process: &Process, target: usize, folder: usize, path: usize) -> Result {
    let target = process.text(target)?.to_vec();
    make(process, folder, path, Kind::Link(target), 0o777)
}

pub(super) fn linkat(process: &Process, from: [usize; 2], to: [usize; 2]) -> Result {
    let node = existing(process, from[0], process.text(from[1])?, false)?;
    let place = find(process, to[0], process.text(to[1])?, false)?;
    match (node.fid(), place.folder.fid()) {
        _ if node.is_folder() => Err(Errno::EPERM),
        _ if place.node.is_some() => Err(Errno::EEXIST),
        (Some(file), Some(folder)) => folder.link(file, &place.name),
        (Some(_), None) => Err(Errno::EXDEV),
        _ => place.folder.put(&place.name, node),
    }
}

pub(super) fn unlinkat(process: &Process, folder: usize, path: usize, flags: usize) -> Result {
    let place = find(process, folder, process.text(path)?, false)?;
    let node = place.node.ok_or(Errno::ENOENT)?;
    if let Some(folder) = place.folder.fid() {
        return folder.unlink(&place.name, flags as u32 & AT_REMOVEDIR);
    }
    let is_folder = node.is_folder();
    match flags as u32 & AT_REMOVEDIR != 0 {
        true if !is_folder => return Err(Errno::ENOTDIR),
        true if node.fid().is_some() => return Err(Errno::EBUSY),
        true if !node.is_empty_folder() => return Err(Errno::ENOTEMPTY),
        true if place.name.is_empty() => return Err(Errno::EBUSY),
        false if is_folder => return Err(Errno::EISDIR),
        _ => {}
    }
    place.folder.remove(&place.name);
    Ok(0)
}

pub(super) fn renameat(
    process: &Process,
    from: [usize; 2],
    to: [usize; 2],
    flags: usize,
) -> Result {
    let old = find(process, from[0], process.text(from[1])?, false)?;
    let new = find(process, to[0], process.text(to[1])?, false)?;
    let node = old.node.ok_or(Errno::ENOENT)?;
    if new.node.is_some() && flags as u32 & RENAME_NOREPLACE != 0 {
        return Err(Errno::EEXIST);
    }
    match (old.folder.fid(), new.folder.fid()) {
        (Some(from), Some(to)) => return from.rename(&old.name, to, &new.name),
        (None, None) => {}
        _ => return Err(Errno::EXDEV),
    }
    if node.fid().is_some() {
        return Err(Errno::EBUSY);
    }
    if let Some(there) = &new.node {
        if Arc::ptr_eq(there, &node) {
            return Ok(0);
        }
        let are_folders = [there, &node].map(|node| node.is_folder());
        match are_folders {
            [true, false] => return Err(Errno::EISDIR),
            [false, true] => return Err(Errno::ENOTDIR),
            [true, true] if !there.is_empty_folder() => return Err(Errno::ENOTEMPTY),
            _ => {}
        }
    }
    if node.is_folder()
        && [&old.path[..], b"/"].concat().as_slice()
            == new.path.get(..=old.path.len()).unwrap_or(b"")
    {
        return Err(Errno::EINVAL);
    }
    old.folder.remove(&old.name);
    new.folder.put(&new.name, node)
}

pub(super) fn ftruncate(process: &Process, number: usize, size: usize) -> Result {
    let open = process.files.get(number)?;
    let (node, _) = open.object.node().ok_or(Errno::EINVAL)?;
    if !open.may_write() {
        return Err(Errno::EINVAL);
    }
    truncate_node(node, size)
}

pub(super) fn truncate(process: &Process, path: usize, size: usize) -> Result {
    let node = existing(process, HERE, process.text(path)?, true)?;
    truncate_node(&node, size)
}

fn truncate_node(node: &Node, size: usize) -> Result {
    if size > i64::MAX as usize {
        return Err(Errno::EINVAL);
    }
    let contents = match &node.kind {
        Kind::File(contents) => contents,
        Kind::Shared {
            fid,
            is_folder: false,
        } => return fid.change(Change::Size(size as u64)),
        _ if node.is_folder() => return Err(Errno::EISDIR),
        _ => return Err(Errno::EINVAL),
    };
    node.touch();
    contents.resize(size)
}

/// Extends a file to the requested length, if it is shorter.
pub(super) fn fallocate(
    process: &Process,
    number: usize,
    mode: usize,
    offset: usize,
    length: usize,
) -> Result {
    let end = offset.checked_add(length).ok_or(Errno::EFBIG)?;
    let open = process.files.get(number)?;
    let (node, _) = open.object.node().ok_or(Errno::ENODEV)?;
    match mode {
        0 if node.size() < end => truncate_node(node, end),
        0 => Ok(0),
        _ => Err(Errno::EOPNOTSUPP),
    }
}

pub(super) fn fchmodat(process: &Process, folder: usize, path: usize, mode: usize) -> Result {
    change_mode(
        &*existing(process, folder, process.text(path)?, true)?,
        mode,
    )
}

pub(super) fn fchmod(process: &Process, number: usize, mode: usize) -> Result {
    match process.files.get(number)?.object.node() {
        Some((node, _)) => change_mode(node, mode),
        None => Ok(0),
    }
}

fn change_mode(node: &Node, mode: usize) -> Result {
    if let Some(fid) = node.fid() {
        return fid.change(Change::Mode(mode as u32));
    }
    let format = node.mode.load(Ordering::Relaxed) & S_IFMT;
    node.mode
        .store(format | mode as u32 & !S_IFMT, Ordering::Relaxed);
    Ok(0)
}

/// Files have only one time: it is set to the current, or to the given time of the last
/// modification.
pub(super) fn utimensat(
    process: &Process,
    folder: usize,
    path: usize,
    times: usize,
    flags: usize,
) -> Result {
    const NOW: u64 = (1 << 30) - 1;
    const OMIT: u64 = (1 << 30) - 2;
    let node = if path == 0 {
        let open = process.files.get(folder)?;
        Arc::clone(open.object.node().ok_or(Errno::EINVAL)?.0)
    } else {
        let follows = flags as u32 & AT_SYMLINK_NOFOLLOW == 0;
        existing(process, folder, process.text(path)?, follows)?
    };
    let given = if times == 0 {
        [0, NOW]
    } else {
        process.read::<[u64; 2]>(times + 16)?
    };
    if let Some(fid) = node.fid() {
        return match given {
            [_, OMIT] => Ok(0),
            [_, NOW] => fid.change(Change::Modified(None)),
            [seconds, _] => fid.change(Change::Modified(Some(seconds))),
        };
    }
    match given {
        [_, OMIT] => {}
        [_, NOW] => node.touch(),
        [seconds, _] => node.modified.store(seconds, Ordering::Relaxed),
    }
    Ok(0)
}
