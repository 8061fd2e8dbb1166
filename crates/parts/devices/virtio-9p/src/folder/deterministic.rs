//! Makes a shared directory deterministic: what the guest sees does not depend on which copy of the
//! files is shared.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use host_directory::{Export, host};
use rustix::fs::Dir;
use rustix::io::Errno;

use super::Folder;
use super::files::{ENTRY, put_entry};
use super::wire::Put;

impl Folder {
    /// Hides the differences between two copies of the same files, so that a guest executes the
    /// same instructions for both: inode numbers come from paths, directories are listed by name,
    /// and a file's access time is that of its last modification.
    ///
    /// A renamed file gets another inode number, so this has no effect on a writable directory.
    #[must_use]
    pub fn repeatable(mut self) -> Self {
        self.is_deterministic = self.is_read_only();
        self
    }
}

pub(super) fn inode(file: &File) -> Result<u64, Errno> {
    Ok(inode_number_from_path(&host::location(file)?))
}

/// Writes the entries of an open directory from number `first` on, in `room` bytes at most.
pub(super) fn list(
    export: &Export,
    directory: &File,
    first: u64,
    room: usize,
    reply: &mut Vec<u8>,
) -> Result<(), Errno> {
    let path = host::location(directory)?;
    let mut entries: Vec<_> = Dir::read_from(directory)?.collect::<Result<_, _>>()?;
    entries.sort_unstable_by(|one, other| one.file_name().cmp(other.file_name()));
    let listing = export.listing(directory)?;
    let mut listed = Vec::new();
    for (entry, next) in entries
        .iter()
        .zip(1..)
        .skip_while(|(_, next)| *next <= first)
    {
        let name = entry.file_name().to_bytes();
        let Some(kind) = listing.kind(name, entry.file_type()) else {
            continue;
        };
        if listed.len() + ENTRY + name.len() > room {
            if listed.is_empty() {
                return Err(Errno::INVAL);
            }
            break;
        }
        let own = match name {
            b"." => path.clone(),
            b".." => path.parent().unwrap_or(&path).to_owned(),
            _ => path.join(std::ffi::OsStr::from_bytes(name)),
        };
        put_entry(
            &mut listed,
            (name, kind, next),
            inode_number_from_path(&own),
        );
    }
    reply.put_u32(u32::try_from(listed.len()).unwrap_or(0));
    reply.extend(listed);
    Ok(())
}

/// Derives an inode number from the FNV-1a hash of `path`. The top bits stay clear, because
/// overlayfs uses them.
fn inode_number_from_path(path: &Path) -> u64 {
    let bytes = path.as_os_str().as_bytes().iter();
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    (hash ^ hash >> 56) & (u64::MAX >> 8)
}
