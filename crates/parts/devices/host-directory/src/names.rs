//! Creates, links, renames and removes directory entries.

use std::fs::File;

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, RenameFlags, linkat, mkdirat, mknodat, openat,
    renameat_with, symlinkat, unlinkat,
};
use rustix::io::{Errno, Result};

use crate::attributes::{SET_GID, is_device};
use crate::overrides::SET_ID;
use crate::xattr::DEFAULT_ACL;
use crate::{Export, host};

/// The user, group and umask of the guest process that creates a file.
#[derive(Clone, Copy, Debug)]
pub struct Creator {
    uid: Option<u32>,
    gid: u32,
    umask: u32,
}

impl Creator {
    /// Describes a guest process. If `uid` is `None`, new files belong to the user of this host
    /// process.
    #[must_use]
    pub fn new(uid: Option<u32>, gid: u32, umask: u32) -> Self {
        Self {
            uid,
            gid,
            umask: umask & 0o777,
        }
    }
}

impl Export {
    /// Creates and opens a regular file, which is unnamed without a `name`.
    ///
    /// # Errors
    ///
    /// Returns the errors of `open` with `O_EXCL`, which follows no link.
    pub fn create(
        &self,
        directory: &File,
        name: Option<&[u8]>,
        flags: OFlags,
        mode: u32,
        creator: Creator,
    ) -> Result<File> {
        let (name, new) = match name {
            Some(name) => (host::checked(name)?, OFlags::CREATE | OFlags::EXCL),
            None => (&b"."[..], OFlags::TMPFILE),
        };
        self.check_entry_writable(directory, name, false)?;
        let flags = flags | new | OFlags::CLOEXEC;
        self.create_entry(directory, mode, creator, &|mode| {
            Ok(openat(directory, name, flags, mode)?.into())
        })
    }

    /// Creates a directory, and opens it with `O_PATH`.
    ///
    /// # Errors
    ///
    /// Returns the errors of `mkdir`.
    pub fn mkdir(
        &self,
        directory: &File,
        name: &[u8],
        mode: u32,
        creator: Creator,
    ) -> Result<File> {
        self.check_entry_writable(directory, name, true)?;
        self.create_entry(directory, mode, creator, &|mode| {
            mkdirat(directory, host::checked(name)?, mode)?;
            self.look_up(directory, name)
        })
    }

    /// Creates a symbolic link, and opens it with `O_PATH`. `target` is stored as given, because
    /// only the guest resolves it.
    ///
    /// # Errors
    ///
    /// Returns the errors of `symlink`.
    pub fn symlink(
        &self,
        directory: &File,
        name: &[u8],
        target: &[u8],
        creator: Creator,
    ) -> Result<File> {
        self.check_entry_writable(directory, name, false)?;
        self.create_entry(
            directory,
            0o777,
            Creator {
                umask: 0,
                ..creator
            },
            &|_| {
                symlinkat(target, directory, host::checked(name)?)?;
                self.look_up(directory, name)
            },
        )
    }

    /// Creates a file of the type in `mode`, and opens it with `O_PATH`. A device is an empty
    /// regular file on the host, where a real one would give access to the host's hardware.
    ///
    /// # Errors
    ///
    /// Returns the errors of `mknod`. Devices need mapped owners.
    pub fn mknod(
        &self,
        directory: &File,
        name: &[u8],
        mode: u32,
        device: u64,
        creator: Creator,
    ) -> Result<File> {
        match FileType::from_raw_mode(mode) {
            kind @ (FileType::RegularFile | FileType::Fifo | FileType::Socket) => {
                self.check_entry_writable(directory, name, false)?;
                self.create_entry(directory, mode, creator, &|mode| {
                    mknodat(directory, host::checked(name)?, kind, mode, 0)?;
                    self.look_up(directory, name)
                })
            }
            kind if is_device(kind) && self.mapping.is_some() => {
                // Check for a default ACL, which the host applies instead of the umask.
                let has_acl = self.xattr(directory, DEFAULT_ACL).is_ok();
                let on_host = if has_acl { mode & 0o777 } else { 0o600 };
                let umask = creator.umask;
                let creator = Creator {
                    umask: 0,
                    ..creator
                };
                let file = self.create(directory, Some(name), OFlags::RDONLY, on_host, creator)?;
                let denied = match has_acl {
                    true => 0o777 & !host::mode(&host::status(&file)?),
                    false => umask,
                };
                let mode = mode & 0xffff & !denied;
                self.update_overrides(&file, |stored| stored.mode = Some((mode, device)))?;
                host::reference(&file)
            }
            _ => Err(Errno::PERM),
        }
    }

    /// Creates a file by calling `make`, sets its owner to `creator`, and sets its mode to `mode`
    /// regardless of this process's umask. The caller must have checked that the entry may be
    /// added.
    fn create_entry(
        &self,
        directory: &File,
        mode: u32,
        creator: Creator,
        make: &dyn Fn(Mode) -> Result<File>,
    ) -> Result<File> {
        let parent = self.attributes(directory)?;
        // Check for a default ACL, which the host applies instead of the umask.
        let has_acl = self.xattr(directory, DEFAULT_ACL).is_ok();
        let mode = mode & 0o7777 & !if has_acl { 0 } else { creator.umask };
        let file = self.as_root(&[directory], || make(Mode::from_raw_mode(mode & !SET_ID)))?;
        let status = self.attributes(&file)?;
        let gid = if host::mode(&parent) & SET_GID == 0 {
            creator.gid
        } else {
            parent.stx_gid
        };
        let mode = match has_acl {
            true => host::mode(&status) | mode & SET_ID,
            false => host::mode(&status) & SET_GID | mode,
        };
        if (creator.uid.unwrap_or(status.stx_uid), gid) != (status.stx_uid, status.stx_gid) {
            ignore_unsupported(self.set_owner(&file, creator.uid, Some(gid)))?;
        }
        if mode != host::mode(&status) {
            ignore_unsupported(self.set_mode(&file, mode))?;
        }
        Ok(file)
    }

    /// Gives `file` another name.
    ///
    /// # Errors
    ///
    /// Returns the errors of `link`.
    pub fn link(&self, file: &File, directory: &File, name: &[u8]) -> Result<()> {
        self.check_writable(file)?;
        self.check_entry_writable(directory, name, false)?;
        let name = host::checked(name)?;
        // `SYMLINK_FOLLOW` resolves only the link in /proc. If `file` is itself a symbolic link,
        // the new name refers to that link and not to its target.
        let link = || {
            linkat(
                CWD,
                host::proc_path(file),
                directory,
                name,
                AtFlags::SYMLINK_FOLLOW,
            )
        };
        self.as_root(&[directory], link)?;
        self.after_link(
            directory,
            name,
            self.overrides(file, &host::status(file)?).owner,
        )
    }

    /// Removes a name.
    ///
    /// # Errors
    ///
    /// Returns the errors of `unlinkat`.
    pub fn unlink(&self, directory: &File, name: &[u8], flags: AtFlags) -> Result<()> {
        self.check_entry_writable(directory, name, false)?;
        let status = self.as_root(&[directory], || host::entry_status(directory, name))?;
        self.as_root(&[directory], || unlinkat(directory, name, flags))?;
        self.after_unlink(directory, &status);
        Ok(())
    }

    /// Renames a file. `old` and `new` are each a directory and a name in it.
    ///
    /// # Errors
    ///
    /// Returns the errors of `renameat2`. `RENAME_WHITEOUT` needs mapped owners, and takes two
    /// steps on the host.
    pub fn rename(
        &self,
        old: (&File, &[u8]),
        new: (&File, &[u8]),
        flags: RenameFlags,
    ) -> Result<()> {
        self.check_entry_writable(old.0, old.1, false)?;
        self.check_entry_writable(new.0, new.1, false)?;
        let (on_host, exchanges) = (
            flags - RenameFlags::WHITEOUT,
            flags.contains(RenameFlags::EXCHANGE),
        );
        if flags != on_host && (exchanges || self.mapping.is_none()) {
            return Err(Errno::INVAL);
        }
        let target = self.look_up(new.0, host::checked(new.1)?).ok();
        let source = self.look_up(old.0, old.1)?;
        let (moved, replaced) = (
            host::status(&source)?,
            target.as_ref().map(host::status).transpose()?,
        );
        // Include the renamed files, because moving a directory needs permission to update its `..`
        // entry.
        let files: Vec<_> = [old.0, new.0, &source].into_iter().chain(&target).collect();
        self.as_root(&files, || {
            renameat_with(old.0, old.1, new.0, new.1, on_host)
        })?;
        let moves = [
            Some((moved, old.0, new)),
            replaced
                .filter(|_| exchanges)
                .map(|status| (status, new.0, old)),
        ];
        for (status, from, to) in moves.into_iter().flatten() {
            if let Some(owner) = self.entry_owner(from, &status) {
                self.after_unlink(from, &status);
                self.after_link(to.0, to.1, Some(owner))?;
            }
        }
        if let Some(status) =
            replaced.filter(|status| !exchanges && status.stx_ino != moved.stx_ino)
        {
            self.after_unlink(new.0, &status);
        }
        if flags != on_host {
            let whiteout = FileType::CharacterDevice.as_raw_mode();
            self.mknod(old.0, old.1, whiteout, 0, Creator::new(Some(0), 0, 0))?;
        }
        Ok(())
    }
}

/// Ignores the errors that mean that an owner or mode cannot be set. Files can then still be
/// created when owners are not mapped, or when the file system does not support owners or modes.
fn ignore_unsupported(result: Result<()>) -> Result<()> {
    match result {
        Err(Errno::PERM | Errno::ACCESS | Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        result => result,
    }
}
