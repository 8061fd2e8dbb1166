//! Owners that the host refuses, and set-ID bits, which must not take effect on the host.

use std::os::fd::OwnedFd;

use rustc_hash::FxHashMap;
use rustix::fs::{Gid, Statx, Uid, XattrFlags, chown, fchown, lgetxattr, removexattr, setxattr};
use rustix::io::{Errno, Result};

use super::nodes::Node;
use super::{Access, Directory, host};

/// Holds a file's owner in the guest as `UID:GID`. `virtio-9p` uses the same name and format.
pub(super) const ATTRIBUTE: &[u8] = b"user.virtio-9p.owner";
pub(super) const SET_GID: u32 = 0o2000;
const SET_ID: u32 = 0o6000;
const OWNER_READ: u32 = 0o400;
const OWNER_WRITE: u32 = 0o200;
const GROUP_EXECUTE: u32 = 0o010;
const IN_MEMORY_MAX: usize = 1 << 20;

/// A UID and a GID.
pub(super) type Owner = (u32, u32);
/// Device, inode, and the time of creation, because inode numbers are reused.
type FileKey = (u64, u64, host::Time);

#[derive(Debug, Default)]
pub(super) struct Owners {
    /// An owner on the host, and the owner that the guest sees instead.
    mapping: Option<(Owner, Owner)>,
    /// The owners of files that cannot have a readable attribute.
    in_memory: FxHashMap<FileKey, Owner>,
    set_id_bits: FxHashMap<FileKey, u32>,
}

impl Directory {
    /// Shows the user and group `host`, which should be this process's, as `guest`, and lets the
    /// guest give that user's files to any owner. Both are `(UID, GID)`.
    #[must_use]
    pub fn with_mapped_owners(mut self, host: (u32, u32), guest: (u32, u32)) -> Self {
        self.owners.mapping = Some((host, guest));
        self
    }

    /// Reads the stored owner of the node at `name`, unless the file is unchanged.
    pub(super) fn load_owner(
        &mut self,
        id: u64,
        status: &Statx,
        directory: &OwnedFd,
        name: &[u8],
    ) -> Result<()> {
        let (node, ctime) = (self.nodes.get(id)?, Some(host::time(status.stx_ctime)));
        if self.access != Access::Static
            && self.owners.is_mapped(status)
            && node.stored_owner.1 != ctime
        {
            let path = [host::path(directory).as_bytes(), name].join(&b'/');
            node.stored_owner = (read_attribute(&path), ctime);
        }
        Ok(())
    }
}

impl Owners {
    /// Another user's attribute must not make that user's files look like root's.
    fn is_mapped(&self, status: &Statx) -> bool {
        self.mapping
            .is_some_and(|(host, _)| host.0 == status.stx_uid)
    }

    fn stored(&self, node: &Node, status: &Statx) -> Option<Owner> {
        let in_memory = || self.in_memory.get(&key(status)).copied();
        node.stored_owner
            .0
            .or_else(in_memory)
            .filter(|_| self.is_mapped(status))
    }

    /// The owner that the guest sees.
    pub(super) fn get(&self, node: &Node, status: &Statx) -> Owner {
        let (host, guest) = self.mapping.unwrap_or_default();
        let mapped = replace_ids((status.stx_uid, status.stx_gid), host, guest);
        self.stored(node, status).unwrap_or(mapped)
    }

    pub(super) fn set(
        &mut self,
        node: &mut Node,
        file: &OwnedFd,
        (uid, gid): (Option<u32>, Option<u32>),
    ) -> Result<()> {
        let status = host::status(file, b"")?;
        let old = self.get(node, &status);
        // All ones mean "unchanged".
        let [uid, gid] = [uid, gid].map(|id| id.filter(|&id| id != u32::MAX));
        let new = (uid.unwrap_or(old.0), gid.unwrap_or(old.1));
        match self.set_on_host(file, new) {
            Ok(()) if self.stored(node, &status).is_some() => self.store(node, file, &status, None),
            // INVAL: the owner does not exist in this process's user namespace.
            Err(Errno::PERM | Errno::INVAL) if self.is_mapped(&status) => {
                self.store(node, file, &status, Some(new))
            }
            Err(Errno::PERM) if new == old => Ok(()),
            result => result,
        }
    }

    fn set_on_host(&self, file: &OwnedFd, owner: Owner) -> Result<()> {
        let (host, guest) = self.mapping.unwrap_or_default();
        let on_host = replace_ids(owner, guest, host);
        if replace_ids(on_host, host, guest) != owner {
            return Err(Errno::PERM);
        }
        let uid = Some(Uid::from_raw_unchecked(on_host.0));
        let gid = Some(Gid::from_raw_unchecked(on_host.1));
        host::or_by_path(fchown(file, uid, gid), file, |path| chown(path, uid, gid))
    }

    fn store(
        &mut self,
        node: &mut Node,
        file: &OwnedFd,
        status: &Statx,
        owner: Option<Owner>,
    ) -> Result<()> {
        let is_readable = match write_attribute(file, host::mode(status), owner) {
            Ok(()) => host::mode(status) & OWNER_READ != 0,
            Err(Errno::NODATA | Errno::PERM | Errno::OPNOTSUPP) => false,
            Err(error) => return Err(error),
        };
        node.stored_owner.0 = owner;
        update(&mut self.in_memory, status, owner.filter(|_| !is_readable))
    }

    /// The set-ID bits that only the guest sees.
    pub(super) fn set_id_bits(&self, status: &Statx) -> u32 {
        self.set_id_bits.get(&key(status)).copied().unwrap_or(0)
    }

    pub(super) fn set_mode(&mut self, node: &Node, file: &OwnedFd, mode: u32) -> Result<()> {
        let hidden = if node.kind.is_dir() { 0 } else { mode & SET_ID };
        host::set_mode(file, mode & 0o7777 & !hidden)?;
        let status = host::status(file, b"")?;
        if mode & OWNER_READ == 0 {
            let owner = self.stored(node, &status);
            update(&mut self.in_memory, &status, owner)?;
        }
        update(
            &mut self.set_id_bits,
            &status,
            (hidden != 0).then_some(hidden),
        )
    }

    /// Takes the set-ID bits from a host file that the guest is about to write. The host's kernel
    /// would keep them if this process is privileged.
    pub(super) fn hide_set_id_bits(&mut self, file: &OwnedFd, status: &Statx) -> Result<()> {
        let mode = host::mode(status);
        if mode & SET_ID == 0 {
            return Ok(());
        }
        host::set_mode(file, mode & !SET_ID)?;
        update(&mut self.set_id_bits, status, Some(mode & SET_ID))
    }

    /// Clears the set-ID bits, as a change of owner or an unprivileged write does.
    pub(super) fn clear_set_id_bits(&mut self, file: &OwnedFd) -> Result<()> {
        if !self.set_id_bits.is_empty() {
            let status = host::status(file, b"")?;
            if let Some(bits) = self.set_id_bits.get_mut(&key(&status)) {
                *bits &= if host::mode(&status) & GROUP_EXECUTE == 0 {
                    SET_GID
                } else {
                    0
                };
            }
        }
        Ok(())
    }

    /// Drops the entries of a deleted file.
    pub(super) fn remove(&mut self, status: &Statx) {
        self.in_memory.remove(&key(status));
        self.set_id_bits.remove(&key(status));
    }
}

fn key(status: &Statx) -> FileKey {
    (
        host::device(status),
        status.stx_ino,
        host::time(status.stx_btime),
    )
}

fn update<T>(map: &mut FxHashMap<FileKey, T>, status: &Statx, value: Option<T>) -> Result<()> {
    match value {
        Some(_) if map.len() >= IN_MEMORY_MAX => return Err(Errno::NOSPC),
        Some(value) => map.insert(key(status), value),
        None => map.remove(&key(status)),
    };
    Ok(())
}

fn replace_ids(owner: Owner, from: Owner, to: Owner) -> Owner {
    let replace = |id, from, to| if id == from { to } else { id };
    (
        replace(owner.0, from.0, to.0),
        replace(owner.1, from.1, to.1),
    )
}

fn read_attribute(path: &[u8]) -> Option<Owner> {
    let mut value = [0; "4294967295:4294967295".len()];
    let length = lgetxattr(path, ATTRIBUTE, &mut value).ok()?;
    let (uid, gid) = str::from_utf8(value.get(..length)?).ok()?.split_once(':')?;
    let id = |text: &str| text.parse().ok().filter(|&id| id != u32::MAX);
    id(uid).zip(id(gid))
}

fn write_attribute(file: &OwnedFd, mode: u32, owner: Option<Owner>) -> Result<()> {
    let (path, value) = (
        host::path(file),
        owner.map(|(uid, gid)| format!("{uid}:{gid}")),
    );
    let write = || match &value {
        Some(value) => setxattr(&path, ATTRIBUTE, value.as_bytes(), XattrFlags::empty()),
        None => removexattr(&path, ATTRIBUTE),
    };
    match write() {
        // Changing an attribute needs write permission, which changing an owner must not need.
        Err(Errno::ACCESS) => {
            host::set_mode(file, mode | OWNER_WRITE)?;
            let written = write();
            host::set_mode(file, mode).and(written)
        }
        result => result,
    }
}
