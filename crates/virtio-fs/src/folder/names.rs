//! Creates, links, renames and removes directory entries.

use std::os::fd::OwnedFd;

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, RenameFlags, Statx, linkat, mkdirat, mknodat, renameat_with,
    symlinkat, unlinkat,
};
use rustix::io::{Errno, Result};

use super::nodes::{Name, identity};
use super::owners::SET_GID;
use super::page_cache::stamp;
use super::wire::{self, Fields};
use super::{Directory, host};
use crate::Request;

impl Directory {
    pub(super) fn mkdir(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (mode, _umask, name) = (fields.u32()?, fields.u32()?, fields.name()?);
        let directory = self.nodes.directory(request.node)?;
        mkdirat(&directory, name, initial_mode(mode))?;
        let file = host::open_path(&directory, name)?;
        self.add_created(request, Some(name), &file, mode, reply)
            .map(drop)
    }

    pub(super) fn mknod(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (mode, _, name) = (fields.u32()?, fields.bytes(12)?, fields.name()?);
        let kind = FileType::from_raw_mode(mode);
        // A device node would give the host's users access to that device.
        if !matches!(
            kind,
            FileType::RegularFile | FileType::Fifo | FileType::Socket
        ) {
            return Err(Errno::PERM);
        }
        let directory = self.nodes.directory(request.node)?;
        mknodat(&directory, name, kind, initial_mode(mode), 0)?;
        let file = host::open_path(&directory, name)?;
        self.add_created(request, Some(name), &file, mode, reply)
            .map(drop)
    }

    pub(super) fn symlink(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (name, target) = (fields.name()?, fields.string()?);
        let directory = self.nodes.directory(request.node)?;
        symlinkat(target, &directory, name)?;
        let file = host::open_path(&directory, name)?;
        self.add_created(request, Some(name), &file, 0o777, reply)
            .map(drop)
    }

    /// Gives a new file to its creator, sets `mode` regardless of this process's umask, and replies
    /// with the file's entry. Returns its node ID.
    pub(super) fn add_created(
        &mut self,
        request: Request<'_>,
        name: Option<&[u8]>,
        file: &OwnedFd,
        mode: u32,
        reply: &mut Vec<u8>,
    ) -> Result<u64> {
        let mut status = host::status(file, b"")?;
        let inherited_group = self.nodes.get(request.node)?.inherited_group;
        let (uid, gid) = (request.uid, inherited_group.unwrap_or(request.gid));
        self.owners.remove(&status);
        let id = self
            .nodes
            .insert(name.map(|name| (request.node, name)), &status)?;
        let node = self.nodes.get(id)?;
        let mode = mode & 0o7777 | host::mode(&status) & SET_GID;
        // Failures are ignored: the file exists, and some file systems have no owners or modes.
        if self.owners.get(node, &status) != (uid, gid)
            && self.owners.set(node, file, (Some(uid), Some(gid))).is_ok()
        {
            status = host::status(file, b"")?;
        }
        if host::mode(&status) != mode && self.owners.set_mode(node, file, mode).is_ok() {
            status = host::status(file, b"")?;
        }
        node.cached_content = Some(stamp(&status));
        self.put_entry(id, &status, reply).map(|()| id)
    }

    pub(super) fn link(
        &mut self,
        parent: u64,
        mut fields: Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let (id, name) = (fields.u64()?, fields.name()?);
        let (file, directory) = (self.nodes.descriptor(id)?, self.nodes.directory(parent)?);
        // This follows the link in /proc, but not `file` if that is a symbolic link.
        linkat(
            CWD,
            host::path(&file),
            directory,
            name,
            AtFlags::SYMLINK_FOLLOW,
        )?;
        self.nodes.link(id, (parent, name))?;
        self.put_entry(id, &host::status(&file, b"")?, reply)
    }

    pub(super) fn remove(
        &mut self,
        parent: u64,
        mut fields: Fields<'_>,
        flags: AtFlags,
    ) -> Result<()> {
        let (name, directory) = (fields.name()?, self.nodes.directory(parent)?);
        let status = cached_entry_status(&directory, name)?;
        self.nodes.before_unlink(&status);
        unlinkat(directory, name, flags)?;
        self.record_unlink(&status, (parent, name));
        Ok(())
    }

    pub(super) fn rename(&mut self, request: Request<'_>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let new_parent = fields.u64()?;
        let (flags, _) = match request.opcode {
            wire::RENAME2 => (RenameFlags::from_bits_retain(fields.u32()?), fields.u32()?),
            _ => (RenameFlags::empty(), 0),
        };
        // `RENAME_WHITEOUT` would create a device node.
        if !(RenameFlags::NOREPLACE | RenameFlags::EXCHANGE).contains(flags) {
            return Err(Errno::INVAL);
        }
        let (old, new) = ((request.node, fields.name()?), (new_parent, fields.name()?));
        let (from, to) = (self.nodes.directory(old.0)?, self.nodes.directory(new.0)?);
        let source = cached_entry_status(&from, old.1)?;
        let target = host::status(&to, new.1).ok();
        if let Some(target) = &target {
            self.nodes.before_unlink(target);
        }
        renameat_with(from, old.1, to, new.1, flags)?;
        match &target {
            // Renaming a file to another of its links changes nothing.
            Some(target) if identity(target) == identity(&source) => return Ok(()),
            Some(target) if flags == RenameFlags::EXCHANGE => self.record_rename(target, new, old),
            Some(target) => self.record_unlink(target, new),
            None => {}
        }
        self.record_rename(&source, old, new);
        Ok(())
    }

    fn record_rename(&mut self, status: &Statx, old: Name<'_>, new: Name<'_>) {
        if let Some(node) = self.nodes.of_file(status) {
            node.remove_name(old);
            node.add_name(new);
        }
    }

    fn record_unlink(&mut self, status: &Statx, name: Name<'_>) {
        if let Some(node) = self.nodes.of_file(status) {
            node.remove_name(name);
        }
        if status.stx_nlink <= 1 || host::kind(status).is_dir() {
            self.owners.remove(status);
        }
    }
}

/// The attributes of an entry that the guest has cached. If the host has removed it, `ESTALE` makes
/// Linux drop the entry, and fail with `ENOENT`.
fn cached_entry_status(directory: &OwnedFd, name: &[u8]) -> Result<Statx> {
    match host::status(directory, name) {
        Err(Errno::NOENT) => Err(Errno::STALE),
        status => status,
    }
}

/// The mode of a new host file, which never has set-ID bits.
pub(super) fn initial_mode(mode: u32) -> Mode {
    Mode::from_raw_mode(mode & 0o1777)
}
