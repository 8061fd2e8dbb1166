//! A process's working directory and umask.

use alloc::vec::Vec;

use syscalls::Errno;

use super::super::Result;
use super::super::process::Process;
use super::{CWD_FD, resolve_at};

/// Applies the process's umask to `mode`.
pub(super) fn apply_umask(process: &Process, mode: u32) -> u32 {
    mode & !process.fs.with(|fs| fs.mask)
}

pub(in crate::linux) fn umask(process: &Process, mask: usize) -> Result {
    let mask = mask as u32 & 0o777;
    let old = process.fs.with(|fs| core::mem::replace(&mut fs.mask, mask));
    Ok(old as usize)
}

pub(in crate::linux) fn getcwd(process: &Process, to: usize, length: usize) -> Result {
    let mut path = process.fs.with(|fs| fs.cwd.clone());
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
    set_cwd(process, process.read_c_string(path)?)
}

/// Returns the absolute path of an existing file, with symbolic links resolved.
pub(in crate::linux) fn canonicalize(process: &Process, path: &[u8]) -> Result<Vec<u8>> {
    let resolved = resolve_at(process, CWD_FD, path, true)?;
    match resolved.node {
        Some(_) => Ok(resolved.path),
        None => Err(Errno::ENOENT),
    }
}

/// Changes the current directory.
pub(in crate::linux) fn set_cwd(process: &Process, path: &[u8]) -> Result {
    let resolved = resolve_at(process, CWD_FD, path, true)?;
    let node = resolved.node.ok_or(Errno::ENOENT)?;
    if !node.is_directory() {
        return Err(Errno::ENOTDIR);
    }
    process.fs.with(|fs| fs.cwd = resolved.path);
    Ok(0)
}

pub(in crate::linux) fn fchdir(process: &Process, fd: usize) -> Result {
    let open = process.files.get(fd)?;
    set_cwd(process, open.object.node().ok_or(Errno::ENOTDIR)?.1)
}
