//! Compares a file of the guest with one of the host.

use std::fs::File;

use host_directory::{Export, host};
use rustix::fs::{FileType, IFlags, OFlags, SeekFrom, flistxattr, ioctl_getflags, seek};
use rustix::io::{Errno, Result};

use super::metadata::Metadata;
use super::share::link_target;
use crate::directory::files::read_at;

const CHUNK: usize = 64 << 10;

/// Whether two files differ only in their times.
pub(super) fn is_same_file(export: &Export, first: &File, second: &File) -> Result<bool> {
    let one = export.attributes(first)?;
    let other = export.attributes(second)?;
    if (one.stx_mode, one.stx_size) != (other.stx_mode, other.stx_size) {
        return Ok(false);
    }
    if !Metadata::read(export, first)?.equals_except_times(&Metadata::read(export, second)?) {
        return Ok(false);
    }
    match host::kind(&one) {
        FileType::RegularFile => have_equal_contents(export, first, second, one.stx_size),
        FileType::Symlink => Ok(link_target(first)? == link_target(second)?),
        _ => Ok(false),
    }
}

/// Whether `new` lacks properties of `old` that the guest cannot see, and so has not copied.
pub(super) fn lacks_hidden_properties(export: &Export, old: &File, new: &File) -> bool {
    let Some((old_flags, old_names)) = hidden_properties(export, old) else {
        return false;
    };
    if old_flags.is_empty() && old_names.is_empty() {
        return false;
    }
    let (new_flags, new_names) = hidden_properties(export, new).unwrap_or((old_flags, Vec::new()));
    !new_flags.contains(old_flags) || old_names.iter().any(|name| !new_names.contains(name))
}

/// A file's flags of `chattr`, and the names of its privileged attributes.
fn hidden_properties(export: &Export, file: &File) -> Option<(IFlags, Vec<Vec<u8>>)> {
    let file = export.reopen(file, OFlags::RDONLY).ok()?;
    let flags = ioctl_getflags(&file).unwrap_or(IFlags::empty());
    let chosen_by_users =
        IFlags::COMPRESSED | IFlags::NOATIME | IFlags::NOCOW | IFlags::NODUMP | IFlags::SYNC;
    let mut names = [0; 4096];
    let length = flistxattr(&file, &mut names).unwrap_or(0);
    let is_hidden = |name: &&[u8]| {
        let is_privileged = name.starts_with(b"trusted.") || name.starts_with(b"security.");
        // Any write removes a file's capabilities.
        is_privileged && *name != b"security.capability"
    };
    let names = names[..length].split(|&byte| byte == 0).filter(is_hidden);
    Some((flags & chosen_by_users, names.map(Vec::from).collect()))
}

/// Compares two regular files of this `size`, and skips the holes that both have.
pub(super) fn have_equal_contents(
    export: &Export,
    first: &File,
    second: &File,
    size: u64,
) -> Result<bool> {
    let first = export.reopen(first, OFlags::RDONLY)?;
    let second = export.reopen(second, OFlags::RDONLY)?;
    let mut offset = 0;
    let mut chunks = [Vec::new(), Vec::new()];
    while offset < size && chunks[0] == chunks[1] {
        let data = |file| match seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => size,
            found => found.unwrap_or(offset),
        };
        offset = data(&first).min(data(&second));
        for (file, chunk) in [&first, &second].into_iter().zip(&mut chunks) {
            chunk.clear();
            read_at(file, offset, CHUNK, chunk)?;
        }
        offset += CHUNK as u64;
    }
    Ok(chunks[0] == chunks[1])
}
