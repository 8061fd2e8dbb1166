//! Information about files: `stat` and related calls.

use alloc::vec::Vec;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::{
    AT_EMPTY_PATH, AT_SYMLINK_NOFOLLOW, STATX_BASIC_STATS, stat as Stat, statfs as StatFs,
    statx as StatX,
};

use super::super::open::OpenFile;
use super::super::process::Process;
use super::super::tree::{Kind, Node};
use super::super::{Result, frames};
use super::{is_cwd_fd, lookup_existing};

fn stat_of(node: &Node) -> Result<Stat> {
    let Some(fid) = node.fid() else {
        return Ok(stat_with_size(node, node.size()));
    };
    let info = fid.attributes()?;
    let mut stat = stat_with_size(node, 0);
    stat.st_dev = 2;
    stat.st_mode = info.mode;
    stat.st_nlink = info.links;
    [stat.st_uid, stat.st_gid] = info.owner;
    stat.st_size = info.size.cast_signed();
    stat.st_blocks = info.blocks.cast_signed();
    let [accessed, modified, changed] = info.times;
    [stat.st_atime, stat.st_atime_nsec] = accessed;
    [stat.st_mtime, stat.st_mtime_nsec] = modified;
    [stat.st_ctime, stat.st_ctime_nsec] = changed;
    Ok(stat)
}

fn stat_with_size(node: &Node, size: usize) -> Stat {
    let size = size.cast_signed() as i64;
    let modified = node.modified.load(Ordering::Relaxed);
    Stat {
        st_dev: 1,
        st_ino: node.inode,
        st_nlink: node.links(),
        st_mode: node.mode.load(Ordering::Relaxed),
        st_uid: 0,
        st_gid: 0,
        __pad0: 0,
        st_rdev: 0,
        st_size: size,
        st_blksize: 4096,
        st_blocks: (size + 4095) / 4096 * 8,
        st_atime: modified,
        st_atime_nsec: 0,
        st_mtime: modified,
        st_mtime_nsec: 0,
        st_ctime: modified,
        st_ctime_nsec: 0,
        __unused: [0; 3],
    }
}

fn stat_of_open_file(open: &OpenFile) -> Result<Stat> {
    if let Some((node, _)) = open.object.node() {
        return stat_of(node);
    }
    // Pipes and sockets have no inode, so synthesize one with the right file type.
    let placeholder = Node::new(Kind::Link(Vec::new()), 0);
    let mut stat = stat_of(&placeholder)?;
    stat.st_mode = open.object.file_type() | 0o600;
    stat.st_nlink = 1;
    Ok(stat)
}

/// Returns the status of the file named by the arguments of `fstatat` or `statx`.
fn stat_at(process: &Process, directory: usize, path: usize, flags: usize) -> Result<Stat> {
    let flags = flags as u32;
    let path = if path == 0 {
        b""
    } else {
        process.read_c_string(path)?
    };
    if path.is_empty() && flags & AT_EMPTY_PATH != 0 {
        if is_cwd_fd(directory) {
            return stat_of(&*lookup_existing(process, directory, b".", true)?);
        }
        return stat_of_open_file(&*process.files.get(directory)?);
    }
    let node = lookup_existing(process, directory, path, flags & AT_SYMLINK_NOFOLLOW == 0)?;
    stat_of(&node)
}

pub(in crate::linux) fn fstatat(
    process: &Process,
    directory: usize,
    path: usize,
    to: usize,
    flags: usize,
) -> Result {
    process.write(to, stat_at(process, directory, path, flags)?)?;
    Ok(0)
}

pub(in crate::linux) fn fstat(process: &Process, fd: usize, to: usize) -> Result {
    process.write(to, stat_of_open_file(&*process.files.get(fd)?)?)?;
    Ok(0)
}

pub(in crate::linux) fn statx(
    process: &Process,
    directory: usize,
    path: usize,
    flags: usize,
    to: usize,
) -> Result {
    let stat = stat_at(process, directory, path, flags)?;
    let mut info = process.read::<StatX>(to)?;
    process.bytes_mut(to, size_of::<StatX>())?.fill(0);
    let zeros = process.read::<StatX>(to)?;
    info.clone_from(&zeros);
    info.stx_mask = STATX_BASIC_STATS;
    info.stx_blksize = 4096;
    info.stx_nlink = stat.st_nlink as u32;
    info.stx_mode = stat.st_mode as u16;
    (info.stx_uid, info.stx_gid) = (stat.st_uid, stat.st_gid);
    info.stx_ino = stat.st_ino;
    info.stx_size = stat.st_size.cast_unsigned();
    info.stx_blocks = stat.st_blocks.cast_unsigned();
    for time in [
        &mut info.stx_atime,
        &mut info.stx_btime,
        &mut info.stx_ctime,
        &mut info.stx_mtime,
    ] {
        time.tv_sec = stat.st_mtime.cast_signed();
    }
    info.stx_dev_minor = stat.st_dev as u32;
    process.write(to, info)?;
    Ok(0)
}

/// Reports the statistics of the in-memory file system, regardless of the path.
pub(in crate::linux) fn statfs(process: &Process, to: usize) -> Result {
    const TMPFS_MAGIC: i64 = 0x0102_1994;
    process.bytes_mut(to, size_of::<StatFs>())?.fill(0);
    let mut info = process.read::<StatFs>(to)?;
    info.f_type = TMPFS_MAGIC;
    info.f_bsize = 4096;
    info.f_frsize = 4096;
    info.f_blocks = (frames::total_bytes() / 4096).cast_signed() as i64;
    info.f_bfree = (frames::free_bytes() / 4096).cast_signed() as i64;
    info.f_bavail = info.f_bfree;
    info.f_namelen = 255;
    process.write(to, info)?;
    Ok(0)
}
