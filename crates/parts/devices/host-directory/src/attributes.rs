//! Owners, modes and times as the guest sees them.

use std::fs::File;
use std::sync::atomic::Ordering;

use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Statx, Timestamps, Uid, chownat, futimens, major, minor, utimensat,
};
use rustix::io::{Errno, Result};

use crate::overrides::{Overrides, Owner, SET_ID};
use crate::{Export, host};

pub(crate) const SET_GID: u32 = 0o2000;
const GROUP_EXECUTE: u32 = 0o010;

impl Export {
    /// The attributes of `file` as the guest sees them.
    ///
    /// # Errors
    ///
    /// Returns the errors of `statx`.
    pub fn attributes(&self, file: &File) -> Result<Statx> {
        let status = host::status(file)?;
        Ok(self.apply_overrides(status, self.overrides(file, &status)))
    }

    fn apply_overrides(&self, mut status: Statx, overrides: Overrides) -> Statx {
        let (host, guest) = self.mapping.unwrap_or_default();
        let mapped = replace_ids((status.stx_uid, status.stx_gid), host, guest);
        (status.stx_uid, status.stx_gid) = overrides.owner.unwrap_or(mapped);
        if let Some((mode, device)) = overrides.mode.filter(|_| host::kind(&status).is_file()) {
            // Use the stored mode only if it is still current. It is stale if the host has written
            // to a device's placeholder file, or has changed the file's mode.
            let is_current = match is_device(FileType::from_raw_mode(mode)) {
                true => status.stx_size == 0,
                false => mode & !SET_ID == u32::from(status.stx_mode),
            };
            if is_current {
                status.stx_mode = u16::try_from(mode).unwrap_or(status.stx_mode);
                (status.stx_rdev_major, status.stx_rdev_minor) = (major(device), minor(device));
            }
        }
        status
    }

    /// Changes the user, the group, or both. With mapped owners, an owner that the host refuses is
    /// stored as an override that only guests see.
    ///
    /// # Errors
    ///
    /// Returns the errors of `chown`. `EMLINK` if the owner of a symbolic link, pipe or socket
    /// would have to be stored in several directories.
    pub fn set_owner(&self, file: &File, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        self.check_writable(file)?;
        let status = host::status(file)?;
        let overrides = self.overrides(file, &status);
        let old = self.apply_overrides(status, overrides);
        // As in `chown`, an ID of -1 leaves the owner or group unchanged.
        let [uid, gid] = [uid, gid].map(|id| id.filter(|&id| id != u32::MAX));
        let new = (uid.unwrap_or(old.stx_uid), gid.unwrap_or(old.stx_gid));
        match self.set_host_owner(file, new) {
            // An override is ignored, but not absent, while the file belongs to another user.
            Ok(()) if overrides.owner.is_none() && self.is_mapped(&status) => Ok(()),
            Ok(()) => self.store_owner(file, None),
            // Store an override if the host refuses the owner. `EINVAL` means that the owner does
            // not exist in this process's user namespace.
            Err(Errno::PERM | Errno::INVAL) if self.is_mapped(&host::status(file)?) => {
                self.store_owner(file, Some(new))
            }
            Err(Errno::PERM) if new == (old.stx_uid, old.stx_gid) => Ok(()),
            result => result,
        }
    }

    fn store_owner(&self, file: &File, owner: Option<Owner>) -> Result<()> {
        if self.overrides(file, &host::status(file)?).owner == owner {
            return Ok(());
        }
        self.check_links(file)?;
        self.update_overrides(file, |stored| stored.owner = owner)
    }

    fn set_host_owner(&self, file: &File, owner: Owner) -> Result<()> {
        let (host, guest) = self.mapping.unwrap_or_default();
        let (uid, gid) = replace_ids(owner, guest, host);
        if replace_ids((uid, gid), host, guest) != owner {
            return Err(Errno::PERM);
        }
        let (uid, gid) = (Uid::from_raw_unchecked(uid), Gid::from_raw_unchecked(gid));
        chownat(file, c"", Some(uid), Some(gid), AtFlags::EMPTY_PATH)
    }

    /// Changes the mode. The set-ID bits of a regular file are stored as an override that only
    /// guests see. If they were set on the host, the guest's program could run there with this
    /// process's privileges.
    ///
    /// # Errors
    ///
    /// Returns the errors of `chmod`.
    pub fn set_mode(&self, file: &File, mode: u32) -> Result<()> {
        self.check_writable(file)?;
        let (status, mode) = (host::status(file)?, mode & 0o7777);
        if !host::kind(&status).is_file() {
            return host::set_mode(file, mode);
        }
        let overrides = self.overrides(file, &status);
        let kind = host::kind(&self.apply_overrides(status, overrides));
        let typed = kind.as_raw_mode() | mode;
        if overrides.mode.is_none() && mode & SET_ID == 0 {
            host::set_mode(file, mode)
        } else if is_device(kind) {
            self.update_overrides(file, |stored| {
                stored.mode = stored.mode.map(|old| (typed, old.1));
            })
        } else {
            host::set_mode(file, mode & !SET_ID)?;
            if mode & SET_ID != 0 {
                self.has_hidden_set_id.store(true, Ordering::Relaxed);
            }
            self.update_overrides(file, |stored| {
                stored.mode = (mode & SET_ID != 0).then_some((typed, 0));
            })
        }
    }

    /// Clears the set-ID bits, as a change of owner or an unprivileged write does.
    ///
    /// # Errors
    ///
    /// Returns the errors of `chmod`.
    pub fn clear_set_id_bits(&self, file: &File) -> Result<()> {
        let status = self.attributes(file)?;
        let old = host::mode(&status);
        let kept = if old & GROUP_EXECUTE == 0 { SET_GID } else { 0 };
        match old & (!SET_ID | kept) {
            new if new == old || host::kind(&status).is_dir() => Ok(()),
            new => self.set_mode(file, new),
        }
    }

    /// Changes the times of access and modification.
    ///
    /// # Errors
    ///
    /// Returns the errors of `utimensat`.
    pub fn set_times(&self, file: &File, times: &Timestamps) -> Result<()> {
        self.check_writable(file)?;
        host::or_by_path(futimens(file, times), || {
            utimensat(CWD, host::proc_path(file), times, AtFlags::empty())
        })
    }
}

pub(crate) fn is_device(kind: FileType) -> bool {
    matches!(kind, FileType::CharacterDevice | FileType::BlockDevice)
}

fn replace_ids(owner: Owner, from: Owner, to: Owner) -> Owner {
    let replace = |id, from, to| if id == from { to } else { id };
    (
        replace(owner.0, from.0, to.0),
        replace(owner.1, from.1, to.1),
    )
}
