//! Stores overrides: file owners and modes that guests see in place of the host's values. The
//! README describes the storage formats.

use std::collections::HashMap;
use std::fs::File;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;
use rustix::fs::{Dir, FileType, FlockOperation, OFlags, Statx, XattrFlags, flock, lgetxattr};
use rustix::io::{Errno, Result};

use crate::Export;
use crate::host::{self, FileKey, Time};
use crate::unstored_xattrs::UnstoredXattrs;
use crate::xattr::list_host_xattrs;

const OWNER: &[u8] = b"user.virtio-9p.owner";
const MODE: &[u8] = b"user.virtio-9p.mode";
/// The name prefix of a directory xattr that lists the entries belonging to one owner. The prefix
/// is followed by `UID:GID`.
const ENTRIES_OF: &[u8] = b"user.virtio-9p.entries.";
/// The maximum number of entries in one owner's list. The limit leaves room for the directory's
/// other xattrs in ext4's single xattr block.
const ENTRIES_MAX: usize = 800;
const CACHED_MAX: usize = 1 << 16;
const UNSTORED_MAX: usize = 1 << 20;
const LOCK_ATTEMPTS: usize = 1000;
pub(crate) const SET_ID: u32 = 0o6000;

/// A UID and a GID.
pub(crate) type Owner = (u32, u32);

/// The attributes of a file that differ between guest and host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overrides {
    pub(crate) owner: Option<Owner>,
    /// The mode with the file type, and the device number.
    pub(crate) mode: Option<(u32, u64)>,
}

#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// The overrides that were read from each file, with its ctime at that moment.
    cached: HashMap<FileKey, (Time, Overrides)>,
    /// The overrides that the host's file system could not store.
    unstored: HashMap<FileKey, Overrides>,
    pub(crate) xattrs: UnstoredXattrs,
}

impl Export {
    /// Returns a message for the user if some owners or modes may not persist, or as
    /// [`View::warn_below`](crate::View::warn_below) asks.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        if let Some(path) = self.withheld.get() {
            return Some(format!(
                "the guest looked for the host's {path:?}, which is withheld: share its directory if that matters"
            ));
        }
        if let Some(path) = self.widening.contended.get() {
            return Some(format!(
                "the guest's access to {path:?} may have undone another process's chmod: check its mode"
            ));
        }
        if !self.lock_memory().xattrs.is_empty() {
            let files = "symbolic links, pipes and sockets";
            return Some(format!(
                "the extended attributes of {files} last only for this run"
            ));
        }
        if !self.lock_memory().unstored.is_empty() {
            let text = "some owners or modes last only for this run: the shared directory's file \
                system has no extended attributes, or no room for more";
            return Some(text.to_owned());
        }
        self.has_hidden_set_id.load(Ordering::Relaxed).then(|| {
            "a file that the guest has changed has its set-user-ID or set-group-ID bit only in \
             guests: use chmod on the host if it matters there"
                .to_owned()
        })
    }

    pub(crate) fn lock_memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock()
    }

    /// Returns whether the file belongs to the mapped host user. Overrides on other users' files
    /// are ignored, so that those users cannot make their files appear to belong to root.
    pub(crate) fn is_mapped(&self, status: &Statx) -> bool {
        self.mapping
            .is_some_and(|(host, _)| host.0 == status.stx_uid)
    }

    pub(crate) fn overrides(&self, file: &File, status: &Statx) -> Overrides {
        let (key, ctime) = (file_key(status), host::time(status.stx_ctime));
        let mut memory = self.lock_memory();
        if let Some(&overrides) = memory.unstored.get(&key) {
            return overrides;
        }
        if !supports_user_xattrs(status) {
            let parent = self.is_mapped(status).then(|| self.parent(file).ok());
            let owner = parent
                .flatten()
                .and_then(|parent| self.entry_owner(&parent, status));
            return Overrides { owner, mode: None };
        }
        if let Some(&(_, overrides)) = memory.cached.get(&key).filter(|old| old.0 == ctime) {
            return overrides;
        }
        let is_racy = host::is_racy(status);
        let overrides = self.read_overrides(file, status);
        if memory.cached.len() == CACHED_MAX {
            memory.cached.clear();
        }
        if !is_racy {
            memory.cached.insert(key, (ctime, overrides));
        }
        overrides
    }

    fn read_overrides(&self, file: &File, status: &Statx) -> Overrides {
        if self.user != 0 && self.user != status.stx_uid {
            return Overrides::default();
        }
        // List the xattr names first, because listing needs no read permission on the file.
        let names = list_host_xattrs(file).unwrap_or_default();
        let read = |name| {
            self.host_xattr(file, names.iter().find(|own| *own == name)?)
                .ok()
        };
        let owner = read(OWNER).filter(|_| self.is_mapped(status));
        Overrides {
            owner: owner.and_then(|text| parse_owner(&text)),
            mode: read(MODE).and_then(|text| parse_mode(&text)),
        }
    }

    /// Applies `change` to the overrides of `file`. They are kept in memory if the host's file
    /// system cannot store them.
    pub(crate) fn update_overrides(
        &self,
        file: &File,
        change: impl FnOnce(&mut Overrides),
    ) -> Result<()> {
        let status = host::status(file)?;
        let old = self.overrides(file, &status);
        let mut new = old;
        change(&mut new);
        if new == old {
            return Ok(());
        }
        let written = self.write_overrides(file, &status, new);
        let mut memory = self.lock_memory();
        memory.cached.remove(&file_key(&status));
        match written {
            Ok(()) => _ = memory.unstored.remove(&file_key(&status)),
            Err(Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP | Errno::NOSPC)
                if memory.unstored.len() < UNSTORED_MAX =>
            {
                memory.unstored.insert(file_key(&status), new);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn write_overrides(&self, file: &File, status: &Statx, new: Overrides) -> Result<()> {
        if !supports_user_xattrs(status) {
            return self.set_entry_owner(&self.parent(file)?, status, new.owner);
        }
        let mode = new.mode.map(|(mode, device)| format!("{mode:o}:{device}"));
        self.store(
            file,
            OWNER,
            &new.owner.map(format_owner).unwrap_or_default(),
        )?;
        self.store(file, MODE, mode.unwrap_or_default().as_bytes())
    }

    /// Stores an attribute. An empty `value` removes it.
    fn store(&self, file: &File, name: &[u8], value: &[u8]) -> Result<()> {
        match value {
            [] => match self.remove_host_xattr(file, name) {
                Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
                result => result,
            },
            _ => self.set_host_xattr(file, name, value, XattrFlags::empty()),
        }
    }

    /// Updates the stored owner after a file was linked into `directory`, where it should have
    /// `owner`.
    pub(crate) fn after_link(
        &self,
        directory: &File,
        name: &[u8],
        owner: Option<Owner>,
    ) -> Result<()> {
        match owner {
            Some(_) => {
                self.update_overrides(&self.look_up(directory, name)?, |new| new.owner = owner)
            }
            None => Ok(()),
        }
    }

    /// Drops the overrides of a file that was unlinked from `directory`. `status` predates the
    /// unlink.
    pub(crate) fn after_unlink(&self, directory: &File, status: &Statx) {
        if status.stx_nlink > 1 && !host::kind(status).is_dir() {
            return;
        }
        self.lock_memory().unstored.remove(&file_key(status));
        self.lock_memory().xattrs.remove_file(&file_key(status));
        if self.entry_owner(directory, status).is_some() {
            // Ignore errors, because a leftover entry only wastes space.
            let _ = self.set_entry_owner(directory, status, None);
        }
    }

    /// Checks that an owner override would apply to all hard links of `file`. Fails with `EMLINK`
    /// if the override has to be stored in the parent directory, and `file` also has links
    /// elsewhere.
    pub(crate) fn check_links(&self, file: &File) -> Result<()> {
        let status = host::status(file)?;
        if supports_user_xattrs(&status) || status.stx_nlink <= 1 {
            return Ok(());
        }
        let entries = Dir::new(self.reopen(&self.parent(file)?, OFlags::RDONLY)?)?;
        let links = entries
            .map_while(Result::ok)
            .filter(|entry| entry.ino() == status.stx_ino);
        (links.count() == status.stx_nlink as usize)
            .then_some(())
            .ok_or(Errno::MLINK)
    }

    fn parent(&self, file: &File) -> Result<File> {
        let path = self.path_of(file)?;
        let root = host::reference(self.root())?;
        let mut names = path.parent().ok_or(Errno::NOENT)?.iter();
        names.try_fold(root, |above, name| {
            self.look_up(&above, name.as_encoded_bytes())
        })
    }

    /// Returns the owner override of a symbolic link, pipe or socket. These files cannot have
    /// `user` xattrs, so the override is stored in the xattrs of `directory`.
    pub(crate) fn entry_owner(&self, directory: &File, status: &Statx) -> Option<Owner> {
        if supports_user_xattrs(status) || !self.is_mapped(status) {
            return None;
        }
        list_host_xattrs(directory).ok()?.iter().find_map(|name| {
            let owner = parse_owner(name.strip_prefix(ENTRIES_OF)?)?;
            let entries = self.host_xattr(directory, name).ok()?;
            entries
                .as_chunks()
                .0
                .contains(&entry_hash(status))
                .then_some(owner)
        })
    }

    fn set_entry_owner(&self, directory: &File, status: &Statx, new: Option<Owner>) -> Result<()> {
        // Lock the directory against other servers, but give up after a few attempts. A long-held
        // lock belongs to an unrelated program, and must not stall the guest.
        let lock = self.reopen(directory, OFlags::RDONLY)?;
        for _ in 0..LOCK_ATTEMPTS {
            match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
                Err(Errno::AGAIN) => std::thread::yield_now(),
                _ => break,
            }
        }
        for owner in [self.entry_owner(directory, status), new]
            .into_iter()
            .flatten()
        {
            let name = [ENTRIES_OF, &format_owner(owner)].concat();
            let mut entries = match self.host_xattr(directory, &name) {
                Err(Errno::NODATA) => Vec::new(),
                value => value?.as_chunks().0.to_vec(),
            };
            entries.retain(|&entry| entry != entry_hash(status));
            entries.extend((Some(owner) == new).then(|| entry_hash(status)));
            if entries.len() > ENTRIES_MAX {
                return Err(Errno::NOSPC);
            }
            self.store(directory, &name, entries.as_flattened())?;
        }
        Ok(())
    }
}

/// Returns whether the entry `name` of `directory` has a mode override. If so, the entry may be a
/// regular file that stands in for a device.
pub(crate) fn has_mode_override(directory: &File, name: &[u8]) -> bool {
    let path = [host::proc_path(directory).as_bytes(), name].join(&b'/');
    lgetxattr(path, MODE, &mut [0_u8; 0]).is_ok()
}

/// Returns whether the file can have `user` xattrs. Linux allows them only on regular files and
/// directories.
pub(crate) fn supports_user_xattrs(status: &Statx) -> bool {
    matches!(
        host::kind(status),
        FileType::RegularFile | FileType::Directory
    )
}

pub(crate) fn file_key(status: &Statx) -> FileKey {
    (
        host::device(status),
        status.stx_ino,
        host::time(status.stx_btime),
    )
}

/// Returns the 32-bit hash that identifies a file in a directory's list of entries.
fn entry_hash(status: &Statx) -> [u8; 4] {
    let (seconds, nanoseconds) = host::time(status.stx_btime);
    let sum =
        status.stx_ino.wrapping_mul(0x9e37_79b1) ^ seconds.cast_unsigned() ^ u64::from(nanoseconds);
    let [low @ .., _, _, _, _] = sum.to_le_bytes();
    low
}

fn format_owner((uid, gid): Owner) -> Vec<u8> {
    format!("{uid}:{gid}").into_bytes()
}

fn parse_owner(text: &[u8]) -> Option<Owner> {
    let (uid, gid) = str::from_utf8(text).ok()?.split_once(':')?;
    let id = |text: &str| text.parse().ok().filter(|&id| id != u32::MAX);
    id(uid).zip(id(gid))
}

fn parse_mode(text: &[u8]) -> Option<(u32, u64)> {
    let (mode, device) = str::from_utf8(text).ok()?.split_once(':')?;
    Some((
        u16::from_str_radix(mode, 8).ok()?.into(),
        device.parse().ok()?,
    ))
}
