//! A process's working directory and umask.

use alloc::vec::Vec;

use syscalls::Errno;

use super::super::Result;
use super::super::process::Process;
use super::{HERE, find};

/// The requested permissions without those in the mask.
pub(super) fn permitted(process: &Process, mode: u32) -> u32 {
    mode & !process.here.with(|here| here.mask)
}

pub(in crate::linux) fn umask(process: &Process, mask: usize) -> Result {
    let mask = mask as u32 & 0o777;
    let old = process
        .here
        .with(|here| core::mem::replace(&mut here.mask, mask));
    Ok(old as usize)
}

pub(in crate::linux) fn getcwd(process: &Process, to: usize, length: usize) -> Result {
    let mut path = process.here.with(|here| here.folder.clone());
    if path.is_empty() {
        path.push(b'/');
    }
    path.push(0);
    if path.len() > length {
        return Err(Errno::ERANGE);
    }
    process.bytes_mut(to, path.len())?.copy_from_slice(&path);
    Ok(path.len())
}

pub(in crate::linux) fn chdir(process: &Process, path: usize) -> Result {
    enter(process, process.text(path)?)
}

/// The absolute path of an existing file, without links.
pub(in crate::linux) fn whole(process: &Process, path: &[u8]) -> Result<Vec<u8>> {
    let place = find(process, HERE, path, true)?;
    match place.node {
        Some(_) => Ok(place.path),
        None => Err(Errno::ENOENT),
    }
}

/// Changes the current directory.
pub(in crate::linux) fn enter(process: &Process, path: &[u8]) -> Result {
    let place = find(process, HERE, path, true)?;
    let node = place.node.ok_or(Errno::ENOENT)?;
    if !node.is_folder() {
        return Err(Errno::ENOTDIR);
    }
    process.here.with(|here| here.folder = place.path);
    Ok(0)
}

pub(in crate::linux) fn fchdir(process: &Process, number: usize) -> Result {
    let open = process.files.get(number)?;
    enter(process, open.object.node().ok_or(Errno::ENOTDIR)?.1)
}
