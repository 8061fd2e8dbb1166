//! Maps file owners for the guest, for a server without `CAP_CHOWN`.

use std::collections::HashMap;
use std::fmt;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::time::SystemTime;

use rustix::fs::{Gid, Mode, Uid, XattrFlags, chmod, chown, getxattr, removexattr, setxattr};
use rustix::io::Errno;

use super::fids::{Fid, errno};
use super::{Folder, lookup};

/// The extended attribute that holds a file's owner in the guest, as `UID:GID`.
pub(super) const ATTRIBUTE: &[u8] = b"user.virtio-9p.owner";
/// Maximum number of owners that are kept in memory.
const IN_MEMORY_MAX: usize = 1 << 20;

/// A user and a group, by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

impl Owner {
    /// User 0 and group 0.
    pub const ROOT: Self = Self { uid: 0, gid: 0 };

    /// Parses `UID:GID`, the format that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (uid, gid) = text.split_once(':')?;
        let id = |text: &str| text.parse().ok().filter(|&id| id != u32::MAX);
        Some(Self {
            uid: id(uid)?,
            gid: id(gid)?,
        })
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.uid, self.gid)
    }
}

impl Folder {
    /// Shows the user and group `host`, which should be this process's, as `guest`, and lets the
    /// guest give that user's files to any owner.
    ///
    /// An owner that the host refuses is stored in the extended attribute `user.virtio-9p.owner`.
    /// If a file cannot have one (symbolic links, sockets, pipes, some file systems), its owner is
    /// kept in memory, and is not part of [`state`](Self::state).
    #[must_use]
    pub fn with_mapped_owners(mut self, host: Owner, guest: Owner) -> Self {
        self.owners.mapping = Some(Mapping { host, guest });
        self
    }
}

#[derive(Clone, Copy, Debug)]
struct Mapping {
    host: Owner,
    guest: Owner,
}

impl Mapping {
    fn to_guest(self, owner: Owner) -> Owner {
        replace_ids(owner, self.host, self.guest)
    }

    /// Returns the owner on the host that is shown as `owner`, if there is one.
    fn to_host(self, owner: Owner) -> Option<Owner> {
        let on_host = replace_ids(owner, self.guest, self.host);
        (self.to_guest(on_host) == owner).then_some(on_host)
    }
}

fn replace_ids(owner: Owner, from: Owner, to: Owner) -> Owner {
    let replace = |id, from, to| if id == from { to } else { id };
    Owner {
        uid: replace(owner.uid, from.uid, to.uid),
        gid: replace(owner.gid, from.gid, to.gid),
    }
}

/// Device, inode, and the time of creation, because inode numbers are reused.
type FileKey = (u64, u64, Option<SystemTime>);

fn key(metadata: &Metadata) -> FileKey {
    (metadata.dev(), metadata.ino(), metadata.created().ok())
}

/// Reads and changes owners. Without a mapping they are the host's.
#[derive(Debug, Default)]
pub(super) struct Owners {
    mapping: Option<Mapping>,
    in_memory: HashMap<FileKey, Owner>,
}

impl Owners {
    pub(super) fn get(&self, fid: &Fid, metadata: &Metadata) -> Owner {
        let (uid, gid) = (metadata.uid(), metadata.gid());
        let Some(mapping) = self.mapping else {
            return Owner { uid, gid };
        };
        let stored = || read_attribute(fid).or_else(|| self.in_memory.get(&key(metadata)).copied());
        // Another user's attribute must not make that user's files look like root's.
        let stored = (uid == mapping.host.uid).then(stored).flatten();
        stored.unwrap_or_else(|| mapping.to_guest(Owner { uid, gid }))
    }

    pub(super) fn set(
        &mut self,
        fid: &Fid,
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> Result<(), Errno> {
        // All ones mean "unchanged".
        let [uid, gid] = [uid, gid].map(|id| id.filter(|&id| id != u32::MAX));
        let Some(mapping) = self.mapping else {
            return change_on_host(fid, uid, gid);
        };
        let metadata = fid.path.metadata().map_err(errno)?;
        let old = self.get(fid, &metadata);
        let new = Owner {
            uid: uid.unwrap_or(old.uid),
            gid: gid.unwrap_or(old.gid),
        };
        let on_host = mapping.to_host(new).ok_or(Errno::PERM);
        match on_host.and_then(|owner| change_on_host(fid, Some(owner.uid), Some(owner.gid))) {
            Ok(()) => self.clear(fid, &metadata),
            // INVAL: the owner does not exist in this process's user namespace.
            Err(Errno::PERM | Errno::INVAL) if metadata.uid() == mapping.host.uid => {
                self.store(fid, &metadata, new)
            }
            Err(Errno::PERM) if new == old => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Copies the attribute to memory if `mode` is about to make it unreadable.
    pub(super) fn before_chmod(&mut self, fid: &Fid, mode: u32) -> Result<(), Errno> {
        if self.mapping.is_some()
            && !is_readable(mode)
            && let Some(owner) = read_attribute(fid)
        {
            self.keep_in_memory(&fid.path.metadata().map_err(errno)?, owner)?;
        }
        Ok(())
    }

    /// Runs `remove`, which removes `name` from `directory`, and drops the owner of a deleted file.
    pub(super) fn removing(
        &mut self,
        directory: &Fid,
        name: &[u8],
        remove: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let file = (!self.in_memory.is_empty()).then(|| lookup(directory, name));
        remove()?;
        if let Some(Ok(file)) = file
            && let Ok(metadata) = file.path.metadata()
            && metadata.nlink() == 0
        {
            self.in_memory.remove(&key(&metadata));
        }
        Ok(())
    }

    fn store(&mut self, fid: &Fid, metadata: &Metadata, owner: Owner) -> Result<(), Errno> {
        let value = owner.to_string();
        let write = || setxattr(fid.link(), ATTRIBUTE, value.as_bytes(), XattrFlags::empty());
        match with_write_permission(fid, metadata, write) {
            Ok(()) if is_readable(metadata.mode()) => Ok(()),
            Ok(()) | Err(Errno::PERM | Errno::OPNOTSUPP) => self.keep_in_memory(metadata, owner),
            Err(error) => Err(error),
        }
    }

    fn keep_in_memory(&mut self, metadata: &Metadata, owner: Owner) -> Result<(), Errno> {
        if self.in_memory.len() >= IN_MEMORY_MAX {
            return Err(Errno::NOSPC);
        }
        self.in_memory.insert(key(metadata), owner);
        Ok(())
    }

    fn clear(&mut self, fid: &Fid, metadata: &Metadata) -> Result<(), Errno> {
        self.in_memory.remove(&key(metadata));
        if is_readable(metadata.mode()) && read_attribute(fid).is_none() {
            return Ok(());
        }
        match with_write_permission(fid, metadata, || removexattr(fid.link(), ATTRIBUTE)) {
            Err(Errno::NODATA | Errno::PERM | Errno::OPNOTSUPP) => Ok(()),
            result => result,
        }
    }
}

fn is_readable(mode: u32) -> bool {
    Mode::from_raw_mode(mode).contains(Mode::RUSR)
}

fn change_on_host(fid: &Fid, uid: Option<u32>, gid: Option<u32>) -> Result<(), Errno> {
    // By path, because gVisor refuses descriptors with `O_PATH` here.
    chown(fid.link(), uid.map(Uid::from_raw), gid.map(Gid::from_raw))
}

fn read_attribute(fid: &Fid) -> Option<Owner> {
    let mut value = [0; "4294967295:4294967295".len()];
    let length = getxattr(fid.link(), ATTRIBUTE, &mut value).ok()?;
    Owner::parse(str::from_utf8(value.get(..length)?).ok()?)
}

/// Changing an attribute needs write permission, which changing an owner must not need.
fn with_write_permission(
    fid: &Fid,
    metadata: &Metadata,
    change: impl Fn() -> Result<(), Errno>,
) -> Result<(), Errno> {
    match change() {
        Err(Errno::ACCESS) => {
            let mode = Mode::from_raw_mode(metadata.mode());
            chmod(fid.link(), mode | Mode::WUSR)?;
            let result = change();
            chmod(fid.link(), mode)?;
            result
        }
        result => result,
    }
}
